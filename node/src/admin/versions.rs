//! Admin requests that create, rename, update, activate and deactivate versions. [`super::version_settings`] validates their
//! settings.

use super::Context;
use super::access::Caller;
use super::read::{parse, parse_or_none};
use super::version_settings::{from_message, packs};
use super::write::Written;
use pontoon_net::random;
use pontoon_proto::admin as pb;
use pontoon_proto::id::VersionId;
use pontoon_raft::catalog::VersionSpec;
use pontoon_raft::catalog::command::{
    Command, Entity, PolicyChange, Setting, Version, VersionState,
};
use tonic::{Response, Status};

impl Context {
    /// The version with this id, FUNCTION/NAME or name. `field` is the request's field, for errors.
    pub(super) fn version_named(&self, field: &str, text: &str) -> Result<VersionId, Status> {
        if text.is_empty() || text.parse::<VersionId>().is_ok() {
            return parse(field, text);
        }
        let catalog = self.catalog();
        let (function, name) = text
            .rsplit_once('/')
            .map_or((None, text), |(function, name)| (Some(function), name));
        let is_of_function = |version: &Version| {
            function.is_none_or(|function| {
                function.parse() == Ok(version.function)
                    || catalog
                        .function(version.function)
                        .is_some_and(|one| one.name == function)
            })
        };
        let mut found = catalog.versions().filter(|version| {
            catalog.version_name(version.id) == Some(name) && is_of_function(version)
        });
        match (found.next(), found.next()) {
            (Some(only), None) => Ok(only.id),
            (None, _) => Err(Status::invalid_argument(format!(
                "{field} is not a UUID, and no version has that name: see `pontoon version list`"
            ))),
            _ => Err(Status::invalid_argument(format!(
                "several versions are named {text:?}: give FUNCTION/NAME, or the id from `pontoon version list`"
            ))),
        }
    }

    pub(super) async fn create_version(
        &self,
        caller: Caller,
        request: pb::CreateVersionRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let settings = from_message(request.policy.unwrap_or_default())?;
        let spec = VersionSpec {
            id: parse_or_none("id", &request.id)?
                .unwrap_or_else(|| VersionId::from_random(random::bytes())),
            function: parse("function_id", &request.function_id)?,
            name: Some(request.name).filter(|name| !name.is_empty()),
            ..settings
        };
        let commands = spec.commands(None, &self.catalog(), &caller.actor);
        let commands = commands.map_err(|error| Status::internal(format!("{error:?}")))?;
        let mut commands: Vec<Command> = commands.into_iter().map(|(_, command)| command).collect();
        let version = spec.record(caller.actor.clone());
        let id = version.id.to_string();
        let written = match commands.len() {
            1 => self.write(&caller, commands.remove(0), &id).await?,
            _ => {
                self.write_newer(&caller, Command::All(commands), &id, false)
                    .await?
            }
        };
        Ok(written.with(self.show_version(&self.catalog(), &version)))
    }

    pub(super) async fn update_version(
        &self,
        caller: Caller,
        request: pb::UpdateVersionRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let id = self.version_named("id", &request.id)?;
        let pb::UpdateVersionRequest {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            ..
        } = request;
        if self.catalog().stateless(id) && window_ms.or(window_max_ms).or(idle_ms).is_some() {
            return Err(Status::invalid_argument(
                "a stateless version has no sessions, so it has no windows and no idle time: omit them",
            ));
        }
        let change = PolicyChange {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
        };
        let actor = || caller.actor.clone();
        let mut commands = vec![Command::ChangePolicy {
            version: id,
            change,
            actor: actor(),
        }];
        let placement = Some(&request.placement).filter(|name| !name.is_empty());
        let packs = placement.map(|name| packs(name)).transpose()?;
        let settings = [
            (Setting::Pack(id), packs.map(u64::from)),
            (Setting::PerUser(id), request.per_user.map(u64::from)),
            (Setting::Retry(id), request.retry.map(u64::from)),
            (
                Setting::NoEjection(id),
                request.eject.map(|on| u64::from(!on)),
            ),
        ];
        commands.extend(settings.into_iter().filter_map(|(setting, value)| {
            Some(Command::Set {
                setting,
                value: value?,
                actor: actor(),
            })
        }));
        let written = self.write_newer(
            &caller,
            Command::All(commands),
            &request.id,
            request.dry_run,
        );
        self.version_written(written.await?, id)
    }

    pub(super) async fn rename_version(
        &self,
        caller: Caller,
        request: pb::RenameRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let id = self.version_named("id", &request.id)?;
        let command = Command::Rename {
            entity: Entity::Version(id),
            name: request.name,
            actor: caller.actor.clone(),
        };
        let written = self.write_newer(&caller, command, &request.id, request.dry_run);
        self.version_written(written.await?, id)
    }

    pub(super) async fn set_version_protect(
        &self,
        caller: Caller,
        request: pb::SetVersionProtectRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let id = self.version_named("id", &request.id)?;
        let command = Command::Set {
            setting: Setting::Protect(id),
            value: request.protect_ms,
            actor: caller.actor.clone(),
        };
        let written = self.write_newer(&caller, command, &request.id, request.dry_run);
        self.version_written(written.await?, id)
    }

    pub(super) async fn set_version_grace(
        &self,
        caller: Caller,
        request: pb::SetVersionGraceRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let id = self.version_named("id", &request.id)?;
        let command = Command::Set {
            setting: Setting::Grace(id),
            value: request.grace_ms,
            actor: caller.actor.clone(),
        };
        let written = self.write_newer(&caller, command, &request.id, request.dry_run);
        self.version_written(written.await?, id)
    }

    pub(super) async fn set_version_state(
        &self,
        caller: Caller,
        request: pb::SetVersionStateRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let id = self.version_named("id", &request.id)?;
        let state = match request.state.as_str() {
            "active" => VersionState::Active,
            "inactive" => VersionState::Inactive,
            _ => {
                return Err(Status::invalid_argument(
                    "state must be `active` or `inactive`",
                ));
            }
        };
        let mut written = Written::default();
        if !request.dry_run {
            let command = Command::SetVersionState {
                id,
                state,
                actor: caller.actor.clone(),
            };
            written = self.write(&caller, command, &request.id).await?;
        }
        self.version_written(written, id)
    }
}
