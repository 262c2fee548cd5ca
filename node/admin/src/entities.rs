//! Admin requests that suspend, rename or delete tenants, functions and versions.

use super::access::Caller;
use super::write::unknown;
use super::{Context, view};
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::command::{Command, Entity};
use tonic::{Response, Status};

impl Context {
    pub(super) async fn set_tenant_suspended(
        &self,
        caller: Caller,
        request: pb::SetTenantSuspendedRequest,
    ) -> Result<Response<pb::Tenant>, Status> {
        let id = self.tenant_named(&request.tenant)?;
        let command = Command::SetSuspended {
            tenant: id,
            suspended: request.suspended,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, &request.tenant, request.dry_run);
        self.tenant_written(written.await?, id)
    }

    pub(super) async fn rename_tenant(
        &self,
        caller: Caller,
        request: pb::RenameRequest,
    ) -> Result<Response<pb::Tenant>, Status> {
        let id = self.tenant_named(&request.id)?;
        let command = Command::Rename {
            entity: Entity::Tenant(id),
            name: request.name,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, &request.id, request.dry_run);
        self.tenant_written(written.await?, id)
    }

    pub(super) async fn rename_function(
        &self,
        caller: Caller,
        request: pb::RenameRequest,
    ) -> Result<Response<pb::Function>, Status> {
        let id = self.function_id("id", &request.id)?;
        let command = Command::Rename {
            entity: Entity::Function(id),
            name: request.name,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, &request.id, request.dry_run);
        self.function_written(written.await?, id)
    }

    pub(super) async fn delete_tenant(
        &self,
        caller: Caller,
        request: pb::DeleteRequest,
    ) -> Result<Response<pb::Tenant>, Status> {
        let id = self.tenant_named(&request.id)?;
        let catalog = self.catalog();
        let tenant = catalog.tenant(id);
        let tenant = tenant.ok_or_else(|| unknown("tenant", &request.id))?;
        let shown = self.show_tenant(&catalog, tenant);
        let command = delete(Entity::Tenant(id), &caller);
        self.check_command(command.clone())?;
        no_sessions(&format!("tenant {}", tenant.name), shown.sessions_now)?;
        let written = self
            .write_or_check(&caller, command, &shown.id, request.dry_run)
            .await?;
        self.end_deleted_sessions().await;
        Ok(written.with(shown))
    }

    pub(super) async fn delete_function(
        &self,
        caller: Caller,
        request: pb::DeleteRequest,
    ) -> Result<Response<pb::Function>, Status> {
        let id = self.function_id("id", &request.id)?;
        let catalog = self.catalog();
        let function = catalog.function(id);
        let function = function.ok_or_else(|| unknown("function", &request.id))?;
        let command = delete(Entity::Function(id), &caller);
        let written = self.write_or_check(&caller, command, &request.id, request.dry_run);
        Ok(written.await?.with(view::function(&catalog, function)))
    }

    /// Deletes a version that has no workers and no sessions. A session that is being opened concurrently finds no worker.
    pub(super) async fn delete_version(
        &self,
        caller: Caller,
        request: pb::DeleteRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let id = self.version_named("id", &request.id)?;
        let catalog = self.catalog();
        let version = catalog.version(id);
        let version = version.ok_or_else(|| unknown("version", &request.id))?;
        let shown = self.show_version(&catalog, version);
        let workers = self
            .cluster
            .local_directories()
            .into_iter()
            .map(|directory| {
                let workers = directory.workers();
                workers.filter(|worker| worker.version == id).count()
            });
        match workers.sum::<usize>() {
            0 => {}
            workers => {
                return Err(Status::failed_precondition(format!(
                    "version {id} is still in use; first stop its {workers} worker(s), see `pontoon worker list`"
                )));
            }
        }
        no_sessions(&format!("version {id}"), shown.sessions_now)?;
        let command = delete(Entity::Version(id), &caller);
        let written = self
            .write_or_check(&caller, command, &request.id, request.dry_run)
            .await?;
        self.end_deleted_sessions().await;
        Ok(written.with(shown))
    }
}

fn delete(entity: Entity, caller: &Caller) -> Command {
    let actor = caller.actor.clone();
    Command::Delete { entity, actor }
}

fn no_sessions(what: &str, sessions: u64) -> Result<(), Status> {
    match sessions {
        0 => Ok(()),
        sessions => Err(Status::failed_precondition(format!(
            "{what} is still in use; first end its {sessions} session(s), see `pontoon session list`"
        ))),
    }
}
