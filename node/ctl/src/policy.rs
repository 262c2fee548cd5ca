//! `pontoon version create` and `set`: sends a version's settings from the command line to the admin API, after checking that
//! all nodes support them.

use super::client::{self, Client};
use super::exit::{Code, CommandError};
use super::format;
use super::nouns::{ApiArgs, SetVersion};
use super::reply::{CommandResult, into_reply, note_dry_run};
use super::table::show;
use super::version_flags::{Policy, Switch, VERSION, first_of_format_8, ms, placement};
use pontoon_proto::admin as pb;

impl Policy {
    /// Fails if a node would ignore one of the settings.
    pub(super) async fn require_support(
        &self,
        api: &ApiArgs,
        client: &mut Client,
    ) -> Result<(), CommandError> {
        if let Some(flag) = self.first_of_format_8() {
            return format::require(8, api, client, flag).await;
        }
        match self.first_of_format_7() {
            Some(flag) => format::require_access(api, client, flag).await,
            None => Ok(()),
        }
    }

    /// An empty `id` lets the node choose one.
    pub(super) async fn create_version(
        &self,
        api: &ApiArgs,
        client: &mut Client,
        function_id: String,
        id: String,
        name: String,
    ) -> Result<pb::Version, CommandError> {
        let request = pb::CreateVersionRequest {
            function_id,
            id,
            name,
            policy: Some(self.message()),
        };
        let version = into_reply(api, client.create_version(request).await)?;
        if self.stateless && !version.policy.as_ref().is_some_and(|made| made.stateless) {
            let text = format!(
                "this node's build doesn't support --stateless, and created version {} with \
                 sessions: deactivate it, and create another one once all nodes run 0.2.0 or \
                 later",
                version.id
            );
            return Err(CommandError::new(Code::Other, text));
        }
        Ok(version)
    }
}

/// `pontoon version set`.
pub(super) async fn set(options: SetVersion) -> CommandResult {
    let SetVersion {
        id,
        slots,
        dry_run,
        api,
        ..
    } = options;
    let request = pb::UpdateVersionRequest {
        id,
        slots,
        window_ms: ms(options.window),
        window_max_ms: ms(options.window_max),
        idle_ms: ms(options.idle),
        wait_ms: ms(options.wait),
        placement: placement(options.placement),
        per_user: options.per_user,
        retry: options.retry.map(Switch::is_on),
        eject: options.eject.map(Switch::is_on),
        dry_run,
    };
    let mut client = client::connect(&api).await?;
    let newer = first_of_format_8(
        request.per_user.is_some(),
        request.retry.is_some(),
        request.eject.is_some(),
    );
    if let Some(flag) = newer {
        format::require(8, &api, &mut client, flag).await?;
    }
    let version = into_reply(&api, client.update_version(request).await)?;
    note_dry_run(dry_run, "change this version");
    Ok(show(api.output, &version, VERSION))
}
