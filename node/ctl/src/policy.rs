//! Creates and changes versions with the settings from the command line.

use super::client::{self, Client};
use super::exit::{Code, Failure};
use super::format;
use super::nouns::{Api, ApiArgs, Pin, Placement, Policy, SetVersion};
use super::reply::{CommandResult, VERSION, into_reply, note_dry_run};
use super::table::show;
use pontoon_proto::admin as pb;
use std::time::Duration;

impl Policy {
    /// Fails if a node would ignore one of the settings.
    pub(super) async fn require_support(
        &self,
        api: &ApiArgs,
        client: &mut Client,
    ) -> Result<(), Failure> {
        let newer = [
            ("--private", self.private),
            ("--grace", self.grace.is_some()),
            ("--api", self.api.is_some()),
            ("--session-header", self.session_header.is_some()),
            ("--session-key", self.session_key.is_some()),
            ("--placement", self.placement.is_some()),
        ];
        match newer.iter().find(|(_, is_set)| *is_set) {
            Some((flag, _)) => format::require_access(api, client, flag).await,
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
    ) -> Result<pb::Version, Failure> {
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
            return Err(Failure::new(Code::Other, text));
        }
        Ok(version)
    }

    /// The first flag that differs from the settings of an existing version. Flags with their default values never differ.
    pub(super) fn differs_from(&self, existing: &pb::VersionPolicy) -> Option<&'static str> {
        let wanted = self.message();
        let time = |wanted: Option<u64>, existing: Option<u64>| {
            wanted.is_some_and(|ms| ms != existing.unwrap_or(0))
        };
        let text = |wanted: &str, existing: &str| {
            !wanted.is_empty() && !wanted.eq_ignore_ascii_case(existing)
        };
        let flags = [
            (
                "--slots",
                wanted.slots != 1 && wanted.slots != existing.slots,
            ),
            ("--window", time(wanted.window_ms, existing.window_ms)),
            (
                "--window-max",
                time(wanted.window_max_ms, existing.window_max_ms),
            ),
            ("--idle", time(wanted.idle_ms, existing.idle_ms)),
            ("--wait", time(wanted.wait_ms, existing.wait_ms)),
            ("--protect", time(wanted.protect_ms, existing.protect_ms)),
            ("--grace", time(wanted.grace_ms, existing.grace_ms)),
            (
                "--forward-credentials",
                wanted.forward_credentials && !existing.forward_credentials,
            ),
            ("--private", wanted.private && !existing.private),
            ("--stateless", wanted.stateless && !existing.stateless),
            (
                "--pin",
                self.pin == Pin::Never && wanted.pin != existing.pin,
            ),
            ("--affinity", text(&wanted.affinity, &existing.affinity)),
            ("--api", text(&wanted.api, &existing.api)),
            ("--placement", text(&wanted.placement, &existing.placement)),
            (
                "--session-header",
                text(&wanted.session_header, &existing.session_header),
            ),
            (
                "--session-key",
                text(&wanted.session_key, &existing.session_key),
            ),
        ];
        flags
            .into_iter()
            .find_map(|(flag, differs)| differs.then_some(flag))
    }

    fn message(&self) -> pb::VersionPolicy {
        pb::VersionPolicy {
            slots: self.slots,
            window_ms: ms(self.window),
            window_max_ms: ms(self.window_max),
            idle_ms: ms(self.idle),
            wait_ms: ms(self.wait),
            protect_ms: ms(self.protect),
            grace_ms: ms(self.grace),
            forward_credentials: self.forward_credentials,
            pin: match self.pin {
                Pin::Connection => "connection",
                Pin::Never => "never",
            }
            .into(),
            stateless: self.stateless,
            private: self.private,
            api: self.api.map_or("", |Api::Openai| "openai").into(),
            session_header: self.session_header.clone().unwrap_or_default(),
            session_key: self.session_key.clone().unwrap_or_default(),
            affinity: self.affinity.clone().unwrap_or_default(),
            placement: placement(self.placement),
        }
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
        dry_run,
    };
    let mut client = client::connect(&api).await?;
    let version = into_reply(&api, client.update_version(request).await)?;
    note_dry_run(dry_run, "change this version");
    Ok(show(api.output, &version, VERSION))
}

fn ms(span: Option<Duration>) -> Option<u64> {
    span.map(|span| span.as_millis() as u64)
}

fn placement(placement: Option<Placement>) -> String {
    let name = placement.map(|placement| match placement {
        Placement::Spread => "spread",
        Placement::Pack => "pack",
    });
    name.unwrap_or_default().to_owned()
}
