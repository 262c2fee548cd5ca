//! Converts between a [`VersionSpec`] and its policy in the admin API, which it validates.

use http::header::{CONNECTION, HOST, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use pontoon_proto::admin as pb;
use pontoon_proto::head::AFFINITY;
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_proto::{MODEL_NAME_MAX, MODELS_MAX};
use pontoon_raft::catalog::command::{
    Api, Interface, LimitChange, Pin, PolicyChange, SessionKey, VersionPolicy, VersionState,
};
use pontoon_raft::catalog::{Regions, VersionChange, VersionSpec, is_model_name};
use std::str::FromStr as _;
use tonic::Status;
use uuid::Uuid;

/// How long an idle session of a version with a session header keeps its slot. MCP's TypeScript client does not recover from 404.
const IDLE_SESSION_MS: u64 = 30 * 60_000;

/// The value of `models` that allows every model of the workers.
pub(super) const AUTO: &str = "auto";

/// Headers that can't hold a session, because Pontoon removes them or HTTP needs their values.
const RESERVED: [&str; 7] = [
    "authorization",
    "cookie",
    "set-cookie",
    "content-length",
    "content-type",
    "expect",
    "function-id",
];

/// A setting that is invalid.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(super) struct InvalidSetting {
    /// Its key in a catalog file; empty if no single one is at fault.
    pub(super) key: &'static str,
    pub(super) text: String,
}

impl InvalidSetting {
    fn new(key: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { key, text }
    }
}

impl From<InvalidSetting> for Status {
    fn from(error: InvalidSetting) -> Self {
        Self::invalid_argument(error.text)
    }
}

/// Validates a policy, and fills in the defaults. The ids of the result are nil.
pub(super) fn from_message(mut asked: pb::VersionPolicy) -> Result<VersionSpec, InvalidSetting> {
    let interface = interface(&mut asked)?;
    let models = models(&asked)?;
    let affinity = affinity(&asked)?;
    if affinity.is_some() {
        without_sessions(&asked)?;
    }
    if asked.retry && affinity.is_none() {
        return Err(InvalidSetting::new(
            "retry",
            "retry applies only to stateless versions: omit it, or make the version stateless",
        ));
    }
    Ok(VersionSpec {
        per_user: Some(asked.per_user).filter(|limit| *limit > 0),
        retries: asked.retry,
        no_ejection: asked.eject == Some(false),
        protect_ms: asked.protect_ms.unwrap_or(0),
        private: asked.private,
        shared_names: asked.shared_names,
        grace_ms: asked.grace_ms,
        queue_ms: asked.queue_ms,
        affinity,
        interface,
        models,
        packs: packs(&asked.placement)?,
        policy: policy(asked)?,
        ..VersionSpec::new(VersionId(Uuid::nil()), FunctionId(Uuid::nil()))
    })
}

pub(super) fn to_message(spec: &VersionSpec) -> pb::VersionPolicy {
    let policy = &spec.policy;
    let stateless = spec.affinity.is_some();
    let interface = spec.interface.clone().unwrap_or_default();
    let of_sessions = |ms: u64| (!stateless).then_some(ms);
    pb::VersionPolicy {
        slots: policy.slots,
        window_ms: of_sessions(policy.window_ms),
        window_max_ms: of_sessions(policy.window_max_ms),
        idle_ms: of_sessions(policy.idle_ms),
        wait_ms: Some(policy.wait_ms),
        queue_ms: spec.queue_ms,
        forward_credentials: policy.forward_credentials,
        pin: match policy.pin {
            _ if stateless => "",
            Pin::Connection => "connection",
            Pin::Never => "never",
            Pin::Strict => "strict",
        }
        .into(),
        protect_ms: of_sessions(spec.protect_ms),
        stateless,
        private: spec.private,
        shared_names: spec.shared_names,
        per_user: spec.per_user.unwrap_or(0),
        retry: spec.retries,
        eject: Some(!spec.no_ejection),
        models: match spec.models.as_deref() {
            Some([]) => vec![AUTO.to_owned()],
            only => only.unwrap_or_default().to_vec(),
        },
        placement: if spec.packs { "pack" } else { "spread" }.into(),
        api: interface.api.map_or("", |Api::Openai| "openai").into(),
        session_header: interface.session_header.unwrap_or_default(),
        session_key: interface
            .session_key
            .map(|key| key.to_string())
            .unwrap_or_default(),
        grace_ms: Some(spec.effective_grace_ms()),
        affinity: spec
            .affinity
            .as_ref()
            .map(|header| format!("header:{header}"))
            .unwrap_or_default(),
    }
}

/// Validates the request to change a version.
pub(super) fn change(
    request: &pb::UpdateVersionRequest,
    is_stateless: bool,
) -> Result<VersionChange, Status> {
    let pb::UpdateVersionRequest {
        id: _,
        dry_run: _,
        slots,
        window_ms,
        window_max_ms,
        idle_ms,
        wait_ms,
        placement,
        per_user,
        retry,
        eject,
        protect_ms,
        grace_ms,
        state,
        name,
        limit,
        spill,
        regions,
        queue_ms,
    } = request.clone();
    if is_stateless && window_ms.or(window_max_ms).or(idle_ms).is_some() {
        return Err(Status::invalid_argument(
            "a stateless version has no sessions, so it has no windows and no idle time: omit them",
        ));
    }
    if is_stateless && protect_ms.is_some() {
        return Err(Status::invalid_argument(
            "a stateless version has no sessions to protect: omit that setting",
        ));
    }
    let given = |text: String| Some(text).filter(|text| !text.is_empty());
    let has_regions = !spill.is_empty() || !regions.is_empty();
    Ok(VersionChange {
        policy: PolicyChange {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
        },
        protect_ms,
        grace_ms,
        packs: given(placement).map(|name| packs(&name)).transpose()?,
        per_user,
        retries: retry,
        queue_ms: queue_ms.map(Some),
        no_ejection: eject.map(|is_on| !is_on),
        state: given(state).map(|name| self::state(&name)).transpose()?,
        name: given(name),
        limit: limit.map(limit_change).transpose()?,
        regions: has_regions
            .then(|| self::regions(&spill, &regions))
            .transpose()?,
    })
}

/// Converts a change to the catalog's form, in which rates are whole numbers per 1,000 seconds.
pub(super) fn limit_change(asked: pb::LimitChange) -> Result<LimitChange, Status> {
    if asked == pb::LimitChange::default() {
        return Err(Status::invalid_argument(
            "no limit to set: give at least one of sessions_max, rate and burst; 0 means no limit",
        ));
    }
    let per_1000s = match asked.rate {
        None => None,
        Some(rate) if rate == 0.0 || (0.001..=1e6).contains(&rate) => {
            Some((rate * 1000.0).round() as u64)
        }
        Some(rate) => {
            return Err(Status::invalid_argument(format!(
                "rate is {rate}: give 0.001 to 1000000 new sessions per second, or 0 for no limit"
            )));
        }
    };
    Ok(LimitChange {
        sessions: asked.sessions_max,
        per_1000s,
        burst: asked.burst,
    })
}

pub(super) fn state(name: &str) -> Result<VersionState, Status> {
    match name {
        "active" => Ok(VersionState::Active),
        "inactive" => Ok(VersionState::Inactive),
        _ => Err(Status::invalid_argument(
            "state must be `active` or `inactive`",
        )),
    }
}

/// Reads the fields `spill` and `regions` of a request.
pub(super) fn regions(spill: &str, names: &[String]) -> Result<Regions, Status> {
    match (spill, names) {
        ("any", []) => Ok(Regions::Any),
        ("home", []) => Ok(Regions::Home),
        ("only", _) => Ok(Regions::Only(names.to_vec())),
        ("any" | "home", _) => Err(Status::invalid_argument(
            "regions need spill `only`: omit them, or set spill to `only`",
        )),
        _ => Err(Status::invalid_argument(
            "spill must be `any`, `home` or `only`",
        )),
    }
}

/// Reads the interface of a policy, and applies the settings that it implies. `None` if it has none.
fn interface(policy: &mut pb::VersionPolicy) -> Result<Option<Interface>, InvalidSetting> {
    let api = match policy.api.as_str() {
        "" => None,
        "openai" => Some(Api::Openai),
        _ => return Err(InvalidSetting::new("api", "api must be `openai`, or empty")),
    };
    let session_header = match policy.session_header.as_str() {
        "" => None,
        name => Some(session_header("session_header", name)?),
    };
    let session_key = match policy.session_key.split_once(':') {
        None if policy.session_key.is_empty() => None,
        None if policy.session_key == "subject" => Some(SessionKey::Subject),
        Some(("path", segment)) => {
            let segment = segment.parse().ok().filter(|segment| *segment > 0);
            Some(SessionKey::Path(segment.ok_or_else(|| {
                InvalidSetting::new("session_key", 
                    "session_key `path:N` needs the number of a segment, from 1 to 255, such as `path:1`",
                )
            })?))
        }
        Some(("query", name)) if !name.is_empty() => Some(SessionKey::Query(name.to_owned())),
        Some(("header", name)) => Some(SessionKey::Header(self::session_header(
            "session_key",
            name,
        )?)),
        _ => {
            return Err(InvalidSetting::new(
                "session_key",
                "session_key must be `query:NAME` or `header:NAME`, `path:N` or `subject`, such as `query:room`",
            ));
        }
    };
    if session_header.is_some() && session_key == session_header.clone().map(SessionKey::Header) {
        return Err(InvalidSetting::new(
            "session_header",
            "session_header and session_key name the same header: omit one",
        ));
    }
    policy.stateless |= api.is_some();
    if session_key == Some(SessionKey::Subject) && !policy.stateless {
        policy.private = true;
        policy.shared_names = false;
    }
    if session_header.is_some() && !policy.stateless {
        let protect_ms = *policy
            .protect_ms
            .get_or_insert(policy.window_ms.unwrap_or(IDLE_SESSION_MS));
        // The window applies if the client's node is lost.
        let window_ms = protect_ms.max(VersionPolicy::default().window_ms);
        policy
            .window_ms
            .get_or_insert(window_ms.min(policy.window_max_ms.unwrap_or(u64::MAX)));
        policy.pin = "never".to_owned();
    }
    let interface = Interface {
        api,
        session_header,
        session_key,
    };
    Ok(Some(interface).filter(|interface| *interface != Interface::default()))
}

/// The allowed models, sorted; empty for `auto`.
fn models(policy: &pb::VersionPolicy) -> Result<Option<Vec<String>>, InvalidSetting> {
    let invalid = |text: &str| Err(InvalidSetting::new("models", format!("models {text}")));
    let mut names: Vec<String> = policy
        .models
        .iter()
        .map(|name| name.trim().into())
        .collect();
    names.sort();
    names.dedup();
    if names.is_empty() {
        Ok(None)
    } else if policy.api.is_empty() {
        invalid("applies only to versions with the api `openai`: add that, or omit it")
    } else if names == [AUTO] {
        Ok(Some(Vec::new()))
    } else if names.iter().any(|name| name == AUTO) {
        invalid("is either `auto` or a list of names: omit one")
    } else if names.len() > MODELS_MAX || !names.iter().all(|name| is_model_name(name)) {
        invalid(&format!(
            "can have at most {MODELS_MAX} names, each of 1 to {MODEL_NAME_MAX} printable bytes"
        ))
    } else {
        Ok(Some(names))
    }
}

fn session_header(field: &'static str, name: &str) -> Result<String, InvalidSetting> {
    let name = request_header(field, name)?;
    if RESERVED.contains(&name.as_str())
        || name.starts_with("nvcf-")
        || name.starts_with("x-pontoon-")
    {
        return Err(InvalidSetting::new(
            field,
            format!(
                "{field} can't be {name}, which has another meaning: name the application's own header, such as mcp-session-id"
            ),
        ));
    }
    Ok(name)
}

/// Validates the name of an end-to-end request header in a policy's `field`, and returns it in lower case.
fn request_header(field: &'static str, name: &str) -> Result<String, InvalidSetting> {
    let header = HeaderName::from_str(name).map_err(|_| {
        InvalidSetting::new(
            field,
            format!("{field} needs the name of a header, not {name:?}"),
        )
    })?;
    // RFC 9113 8.2.2 and 8.3.1.
    let of_connections = [
        CONNECTION,
        HOST,
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
        TE,
        TRANSFER_ENCODING,
        UPGRADE,
    ];
    if of_connections.contains(&header) {
        return Err(InvalidSetting::new(
            field,
            format!(
                "{field} can't use {header}, a connection-specific header that HTTP/2 calls don't \
             have: name a header that clients set for each call"
            ),
        ));
    }
    Ok(header.as_str().to_owned())
}

/// Whether a placement is `pack`.
fn packs(placement: &str) -> Result<bool, InvalidSetting> {
    match placement {
        "" | "spread" => Ok(false),
        "pack" => Ok(true),
        _ => Err(InvalidSetting::new(
            "placement",
            "placement must be `spread` or `pack`",
        )),
    }
}

/// Validates the affinity header of a stateless version, and returns its name. `None` for a version with sessions.
fn affinity(asked: &pb::VersionPolicy) -> Result<Option<String>, InvalidSetting> {
    let named = asked.affinity.as_str();
    match (asked.stateless, named) {
        (false, "") => return Ok(None),
        (false, _) => {
            return Err(InvalidSetting::new(
                "affinity",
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
        return Err(InvalidSetting::new(
            "affinity",
            format!(
                "affinity must be `header:` and the name of a request header, as in `header:x-user`, not {named:?}"
            ),
        ));
    };
    request_header("affinity", name).map(Some)
}

/// Rejects session settings in the policy of a stateless version.
fn without_sessions(asked: &pb::VersionPolicy) -> Result<(), InvalidSetting> {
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
        Some((name, _)) => Err(InvalidSetting::new(
            "",
            format!("a stateless version has no sessions, so {name} does not apply: omit it"),
        )),
    }
}

fn policy(asked: pb::VersionPolicy) -> Result<VersionPolicy, InvalidSetting> {
    let usual = VersionPolicy::default();
    let window_ms = asked.window_ms.unwrap_or(usual.window_ms);
    let window_max_ms = asked
        .window_max_ms
        .unwrap_or(usual.window_max_ms.max(window_ms));
    if window_ms > window_max_ms {
        return Err(InvalidSetting::new(
            "window",
            format!(
                "window_ms is {window_ms}, above window_max_ms, which is {window_max_ms}: lower \
             window_ms, or raise window_max_ms"
            ),
        ));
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
            "strict" => Pin::Strict,
            _ => {
                return Err(InvalidSetting::new(
                    "pin",
                    "pin must be `strict`, `connection` or `never`",
                ));
            }
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rate(rate: f64) -> Result<Option<u64>, Status> {
        let asked = pb::LimitChange {
            rate: Some(rate),
            ..pb::LimitChange::default()
        };
        limit_change(asked).map(|change| change.per_1000s)
    }

    #[test]
    fn c_err_8_rates_are_stored_in_thousandths_and_invalid_ones_are_rejected() {
        for (asked, kept) in [(0.0, 0), (0.001, 1), (2.5, 2_500), (1e6, 1_000_000_000)] {
            assert_eq!(rate(asked).unwrap(), Some(kept), "{asked}");
        }
        for wrong in [-1.0, 0.0001, 1e7, f64::NAN, f64::INFINITY] {
            let status = rate(wrong).unwrap_err();
            assert!(status.message().contains("0 for no limit"), "{status}");
        }
        let nothing = limit_change(pb::LimitChange::default()).unwrap_err();
        assert!(nothing.message().contains("sessions_max"), "{nothing}");
    }

    #[test]
    fn omitted_settings_get_their_defaults() {
        assert_eq!(
            policy(pb::VersionPolicy::default()).unwrap(),
            VersionPolicy::default()
        );
    }

    #[test]
    fn affinity_header_is_validated_and_has_a_default() {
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
            assert!(status.text.contains(why), "{status}");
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
        assert!(status.text.contains("window_ms"), "{status}");
        assert!(status.text.contains("window_max_ms"), "{status}");
    }
}
