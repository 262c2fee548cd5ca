//! The settings of a version: validates them, and turns them into catalog commands.

use super::interface::{self, request_header};
use http::HeaderName;
use pontoon_proto::admin as pb;
use pontoon_proto::head::AFFINITY;
use pontoon_raft::catalog::command::{Command, Interface, Pin, Setting, Version, VersionPolicy};
use std::str::FromStr as _;
use tonic::Status;

/// Valid settings, with the defaults filled in.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) policy: VersionPolicy,
    pub(super) protect_ms: u64,
    pub(super) private: bool,
    pub(super) grace_ms: Option<u64>,
    /// Set if the version is stateless.
    pub(super) affinity: Option<String>,
    pub(super) interface: Option<Interface>,
    pub(super) packs: bool,
}

impl Settings {
    pub(super) fn read(mut asked: pb::VersionPolicy) -> Result<Settings, Status> {
        let interface = interface::read(&mut asked)?;
        let affinity = affinity(&asked)?;
        if affinity.is_some() {
            without_sessions(&asked)?;
        }
        Ok(Settings {
            protect_ms: asked.protect_ms.unwrap_or(0),
            private: asked.private,
            grace_ms: asked.grace_ms,
            affinity,
            interface,
            packs: packs(&asked.placement)?,
            policy: policy(asked)?,
        })
    }

    /// The commands that create a version with these settings. Defaults need none, so that older formats accept them.
    pub(super) fn commands(&self, version: &Version) -> Vec<Command> {
        let (id, actor) = (version.id, || version.actor.clone());
        let set = |setting, value| Command::Set {
            setting,
            value,
            actor: actor(),
        };
        let commands = [
            Some(Command::CreateVersion(version.clone())),
            (self.protect_ms != 0).then(|| set(Setting::Protect(id), self.protect_ms)),
            self.affinity.clone().map(|affinity| Command::SetStateless {
                version: id,
                affinity,
                actor: actor(),
            }),
            self.private.then(|| set(Setting::Private(id), 1)),
            self.grace_ms.map(|value| set(Setting::Grace(id), value)),
            self.interface
                .clone()
                .map(|interface| Command::SetInterface {
                    version: id,
                    interface,
                    actor: actor(),
                }),
            self.packs.then(|| set(Setting::Pack(id), 1)),
        ];
        commands.into_iter().flatten().collect()
    }
}

/// Whether a placement is `pack`.
pub(super) fn packs(placement: &str) -> Result<bool, Status> {
    match placement {
        "" | "spread" => Ok(false),
        "pack" => Ok(true),
        _ => Err(Status::invalid_argument(
            "placement must be `spread` or `pack`",
        )),
    }
}

/// The header that says which calls of a version without sessions belong together; none for a version with them.
fn affinity(asked: &pb::VersionPolicy) -> Result<Option<String>, Status> {
    let named = asked.affinity.as_str();
    match (asked.stateless, named) {
        (false, "") => return Ok(None),
        (false, _) => {
            return Err(Status::invalid_argument(
                "affinity applies only to stateless versions: omit it, or make the version stateless",
            ));
        }
        (true, "") => return Ok(Some(AFFINITY.to_owned())),
        (true, _) => {}
    }
    let Some(name) = named
        .strip_prefix("header:")
        .filter(|name| HeaderName::from_str(name).is_ok())
    else {
        return Err(Status::invalid_argument(format!(
            "affinity must be `header:` and the name of a request header, as in `header:x-user`, not {named:?}"
        )));
    };
    request_header("affinity", name).map(Some)
}

/// Refuses what only sessions have, in the policy of a version without them.
fn without_sessions(asked: &pb::VersionPolicy) -> Result<(), Status> {
    let set = [
        ("window_ms", asked.window_ms.is_some()),
        ("window_max_ms", asked.window_max_ms.is_some()),
        ("idle_ms", asked.idle_ms.is_some()),
        ("protect_ms", asked.protect_ms.is_some()),
        ("private", asked.private),
        ("session_header", !asked.session_header.is_empty()),
        ("session_key", !asked.session_key.is_empty()),
        ("pin", !matches!(asked.pin.as_str(), "" | "connection")),
    ];
    match set.iter().find(|(_, set)| *set) {
        None => Ok(()),
        Some((name, _)) => Err(Status::invalid_argument(format!(
            "a stateless version has no sessions, so {name} does not apply: omit it"
        ))),
    }
}

fn policy(asked: pb::VersionPolicy) -> Result<VersionPolicy, Status> {
    let usual = VersionPolicy::default();
    let window_ms = asked.window_ms.unwrap_or(usual.window_ms);
    let window_max_ms = asked
        .window_max_ms
        .unwrap_or(usual.window_max_ms.max(window_ms));
    if window_ms > window_max_ms {
        return Err(Status::invalid_argument(format!(
            "window_ms is {window_ms}, above window_max_ms, which is {window_max_ms}: lower \
             window_ms, or raise window_max_ms"
        )));
    }
    Ok(VersionPolicy {
        slots: asked.slots.max(1),
        window_ms,
        window_max_ms,
        idle_ms: asked.idle_ms.unwrap_or(usual.idle_ms),
        wait_ms: asked.wait_ms.unwrap_or(usual.wait_ms),
        forward_credentials: asked.forward_credentials,
        pin: match asked.pin.as_str() {
            "" | "connection" => Pin::Connection,
            "never" => Pin::Never,
            _ => {
                return Err(Status::invalid_argument(
                    "pin must be `connection` or `never`",
                ));
            }
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_version_does_not_say_is_as_usual() {
        assert_eq!(
            policy(pb::VersionPolicy::default()).unwrap(),
            VersionPolicy::default()
        );
    }

    #[test]
    fn calls_are_kept_together_by_a_header_that_clients_choose() {
        let asked = |stateless, header: &str| {
            affinity(&pb::VersionPolicy {
                stateless,
                affinity: header.to_owned(),
                ..pb::VersionPolicy::default()
            })
        };
        let header = |text| asked(true, text).unwrap().unwrap();
        assert_eq!(header(""), "x-pontoon-affinity");
        assert_eq!(header("header:X-User"), "x-user");
        assert_eq!(asked(false, "").unwrap(), None);
        for (stateless, wrong, why) in [
            (false, "header:x-user", "stateless"),
            (true, "x-user", "`header:x-user`"),
            (true, "header:", "`header:x-user`"),
            (true, "header:x user", "`header:x-user`"),
            (true, "header:Keep-Alive", "can't use keep-alive"),
        ] {
            let status = asked(stateless, wrong).unwrap_err();
            assert!(status.message().contains(why), "{status}");
        }
    }

    #[test]
    fn a_long_window_raises_its_own_maximum_and_a_contradiction_names_both_sides() {
        let mut asked = pb::VersionPolicy {
            window_ms: Some(900_000),
            ..pb::VersionPolicy::default()
        };
        assert_eq!(policy(asked.clone()).unwrap().window_max_ms, 900_000);
        asked.window_max_ms = Some(1_000);
        let status = policy(asked).unwrap_err();
        assert!(status.message().contains("window_ms"), "{status}");
        assert!(status.message().contains("window_max_ms"), "{status}");
    }
}
