//! Admin requests that change routing: the weights of a function's versions, and its aliases and shares.

use super::access::Caller;
use super::write::{Written, unknown};
use super::{Context, view};
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::command::Command;

use tonic::{Response, Status};

impl Context {
    pub(super) async fn set_weights(
        &self,
        caller: Caller,
        request: pb::SetWeightsRequest,
    ) -> Result<Response<pb::Function>, Status> {
        let id = self.function_id("function_id", &request.function_id)?;
        let catalog = self.catalog();
        let weights = request.weights.iter().map(|one| {
            let version = catalog
                .version_named(id, &one.version_id)
                .map_or_else(|| self.version_named("version_id", &one.version_id), Ok)?;
            Ok((version, one.weight))
        });
        let command = Command::SetWeights {
            function: id,
            weights: weights.collect::<Result<_, Status>>()?,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, &request.function_id, request.dry_run);
        self.function_written(written.await?, id)
    }

    pub(super) async fn set_share(
        &self,
        caller: Caller,
        request: pb::SetShareRequest,
    ) -> Result<Response<pb::Function>, Status> {
        let id = self.function_id("function_id", &request.function_id)?;
        let command = Command::SetShare {
            function: id,
            tenant: self.tenant_named(&request.tenant)?,
            shared: request.shared,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, &request.function_id, request.dry_run);
        self.function_written(written.await?, id)
    }

    pub(super) async fn set_alias(
        &self,
        caller: Caller,
        request: pb::SetAliasRequest,
    ) -> Result<Response<pb::Function>, Status> {
        let id = self.function_id("function_id", &request.function_id)?;
        let command = Command::SetAlias {
            function: id,
            alias: request.alias,
            present: request.present,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, &request.function_id, request.dry_run);
        self.function_written(written.await?, id)
    }

    /// The response to a change of this function.
    pub(super) fn function_written(
        &self,
        written: Written,
        id: FunctionId,
    ) -> Result<Response<pb::Function>, Status> {
        let catalog = self.catalog();
        let function = catalog.function(id);
        let function = function.ok_or_else(|| unknown("function", &id.to_string()))?;
        Ok(written.with(view::function(&catalog, function)))
    }
}
