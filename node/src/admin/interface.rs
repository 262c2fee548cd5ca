//! Validates the interface of a new version, and applies the settings that it implies.

use http::header::{CONNECTION, HOST, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::command::{Api, Interface, SessionKey, VersionPolicy};
use std::str::FromStr as _;
use tonic::Status;

/// How long an idle session of a version with a session header keeps its slot. MCP's TypeScript client does not recover from 404.
const IDLE_SESSION_MS: u64 = 30 * 60_000;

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

/// Takes the interface out of a policy; `None` if it has none.
pub(super) fn read(policy: &mut pb::VersionPolicy) -> Result<Option<Interface>, Status> {
    let api = match policy.api.as_str() {
        "" => None,
        "openai" => Some(Api::Openai),
        _ => return Err(Status::invalid_argument("api must be `openai`, or empty")),
    };
    let session_header = match policy.session_header.as_str() {
        "" => None,
        name => Some(session_header("session_header", name)?),
    };
    let session_key = match policy.session_key.split_once(':') {
        None if policy.session_key.is_empty() => None,
        Some(("query", name)) if !name.is_empty() => Some(SessionKey::Query(name.to_owned())),
        Some(("header", name)) => Some(SessionKey::Header(self::session_header(
            "session_key",
            name,
        )?)),
        _ => {
            return Err(Status::invalid_argument(
                "session_key must be `query:NAME` or `header:NAME`, such as `query:room`",
            ));
        }
    };
    if session_header.is_some() && session_key == session_header.clone().map(SessionKey::Header) {
        return Err(Status::invalid_argument(
            "session_header and session_key name the same header: omit one",
        ));
    }
    policy.stateless |= api.is_some();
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

fn session_header(field: &str, name: &str) -> Result<String, Status> {
    let name = request_header(field, name)?;
    if RESERVED.contains(&name.as_str())
        || name.starts_with("nvcf-")
        || name.starts_with("x-pontoon-")
    {
        return Err(Status::invalid_argument(format!(
            "{field} can't be {name}, which has another meaning: name the application's own header, such as mcp-session-id"
        )));
    }
    Ok(name)
}

/// Validates the name of an end-to-end request header in a policy's `field`, and returns it in lower case.
pub(super) fn request_header(field: &str, name: &str) -> Result<String, Status> {
    let header = HeaderName::from_str(name).map_err(|_| {
        Status::invalid_argument(format!("{field} needs the name of a header, not {name:?}"))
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
        return Err(Status::invalid_argument(format!(
            "{field} can't use {header}, a connection-specific header that HTTP/2 calls don't \
             have: name a header that clients set for each call"
        )));
    }
    Ok(header.as_str().to_owned())
}
