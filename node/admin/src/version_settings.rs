//! Converts between a version's record and its complete policy in the admin API. [`super::patch`] completes a request's policy.

use http::header::{CONNECTION, HOST, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use pontoon_proto::admin as pb;
use pontoon_proto::{MODEL_NAME_MAX, MODELS_MAX};
use pontoon_raft::catalog::command::{Api, Interface, Pin, SessionKey, Version};
use pontoon_raft::catalog::is_model_name;
use pontoon_raft::machine::GRACE_DEFAULT;
use pontoon_schema::version_settings::AUTO;
use std::str::FromStr as _;
use std::sync::Arc;
use tonic::Status;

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
    pub(super) fn new(key: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { key, text }
    }
}

impl From<InvalidSetting> for Status {
    fn from(error: InvalidSetting) -> Self {
        match error.key {
            "regions" | "functions" => Self::not_found(error.text),
            _ => Self::invalid_argument(error.text),
        }
    }
}

/// `base` with the settings of a policy. It keeps those that don't apply, and so are unset.
pub(super) fn to_record(
    policy: &pb::VersionPolicy,
    base: Version,
) -> Result<Version, InvalidSetting> {
    Ok(Version {
        slots: policy.slots,
        window_ms: policy.window_ms.unwrap_or(base.window_ms),
        window_max_ms: policy.window_max_ms.unwrap_or(base.window_max_ms),
        idle_ms: policy.idle_ms.unwrap_or(base.idle_ms),
        protect_ms: policy.protect_ms.unwrap_or(base.protect_ms),
        wait_ms: policy.wait_ms(),
        queue_ms: policy.queue_ms,
        grace_ms: policy
            .grace_ms
            .filter(|ms| u128::from(*ms) != GRACE_DEFAULT.as_millis()),
        forward_credentials: policy.forward_credentials(),
        pin: match &*policy.pin {
            "strict" => Pin::Strict,
            "connection" => Pin::Connection,
            "never" => Pin::Never,
            _ => base.pin,
        },
        private: policy.private(),
        shared_names: policy.shared_names(),
        interface: interface(policy)?.map(Arc::new),
        models: models(policy)?.map(Arc::from),
        affinity: policy
            .stateless()
            .then(|| affinity(&policy.affinity))
            .transpose()?,
        packs: policy.placement == "pack",
        per_user: policy.per_user.filter(|limit| *limit > 0),
        retries: policy.retry(),
        no_ejection: !policy.eject(),
        saved: policy.saved(),
        max_age_ms: policy.max_age_ms(),
        ..base
    })
}

pub(super) fn to_message(version: &Version) -> pb::VersionPolicy {
    let interface = version.interface.as_deref().cloned().unwrap_or_default();
    let of_sessions = |ms: u64| (!version.is_stateless()).then_some(ms);
    pb::VersionPolicy {
        slots: version.slots,
        window_ms: of_sessions(version.window_ms),
        window_max_ms: of_sessions(version.window_max_ms),
        idle_ms: of_sessions(version.idle_ms),
        protect_ms: of_sessions(version.protect_ms),
        wait_ms: Some(version.wait_ms),
        queue_ms: version.queue_ms,
        grace_ms: Some(version.grace().as_millis() as u64),
        forward_credentials: Some(version.forward_credentials),
        pin: match version.pin {
            _ if version.is_stateless() => "",
            Pin::Connection => "connection",
            Pin::Never => "never",
            Pin::Strict => "strict",
        }
        .into(),
        stateless: Some(version.is_stateless()),
        private: Some(version.private),
        shared_names: Some(version.shared_names),
        per_user: Some(version.per_user.unwrap_or(0)),
        retry: Some(version.retries),
        eject: Some(!version.no_ejection),
        saved: (!version.is_stateless()).then_some(version.saved),
        max_age_ms: of_sessions(version.max_age_ms),
        models: match version.models.as_deref() {
            Some([]) => vec![AUTO.to_owned()],
            only => only.unwrap_or_default().to_vec(),
        },
        placement: if version.packs { "pack" } else { "spread" }.into(),
        api: interface.api.map_or("", |Api::Openai| "openai").into(),
        session_header: interface.session_header.unwrap_or_default(),
        session_key: interface
            .session_key
            .map(|key| key.to_string())
            .unwrap_or_default(),
        affinity: version
            .affinity
            .as_ref()
            .map(|header| format!("header:{header}"))
            .unwrap_or_default(),
    }
}

/// The interface of a policy; `None` if it has none.
fn interface(policy: &pb::VersionPolicy) -> Result<Option<Interface>, InvalidSetting> {
    let api = (!policy.api.is_empty()).then_some(Api::Openai);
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

/// The name of a stateless version's affinity header.
fn affinity(text: &str) -> Result<Arc<str>, InvalidSetting> {
    let name = text
        .strip_prefix("header:")
        .filter(|name| HeaderName::from_str(name).is_ok());
    let name = name.ok_or_else(|| {
        let text = format!("affinity must be `header:` and the name of a request header, as in `header:x-user`, not {text:?}");
        InvalidSetting::new("affinity", text)
    })?;
    request_header("affinity", name).map(Arc::from)
}
