//! Builds the webhook messages that report calls waiting for a worker or the events of sessions, and signs them according to the Standard Webhooks
//! specification 1.0.

use crate::ops::overview::VersionFacts;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use pontoon_net::{clock, random, text};
use pontoon_proto::id::RequestId;
use pontoon_proto::peer::SessionEvent;
use pontoon_proto::peer::session_event::Kind;
use serde_json::{Value, json};
use std::path::Path;

/// The prefix of a secret, which is followed by its bytes in base64.
const PREFIX: &str = "whsec_";

/// The shortest secret that the specification allows, in bytes.
const SECRET_MIN: usize = 24;

/// The secrets that sign a message. There are two during a rotation.
pub struct Secrets(Vec<hmac::Key>);

impl Secrets {
    /// Reads a file with one secret per line.
    ///
    /// # Errors
    /// If the file is unreadable, empty or has an invalid secret. The error never includes its content.
    pub fn read(path: &Path) -> Result<Self, String> {
        let named = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
        let text = text::read(path).map_err(|error| named(&error))?;
        Self::parse(&text).map_err(|why| named(&why))
    }

    fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let secrets: Option<Vec<_>> = lines
            .map(|line| {
                let bytes = STANDARD.decode(line.strip_prefix(PREFIX)?).ok()?;
                (bytes.len() >= SECRET_MIN).then(|| hmac::Key::new(hmac::HMAC_SHA256, &bytes))
            })
            .collect();
        match secrets {
            Some(secrets) if !secrets.is_empty() => Ok(Self(secrets)),
            _ => Err(format!(
                "each line must be a secret of {SECRET_MIN} bytes or more: generate one with `echo \
                 \"{PREFIX}$(openssl rand -base64 32)\"`"
            )),
        }
    }
}

/// The events of sessions that a webhook can get, by their types.
pub const SESSION_EVENTS: [(&str, Kind); 3] = [
    ("session.opened", Kind::Opened),
    ("session.ended", Kind::Ended),
    ("session.failed", Kind::Failed),
];

/// One message. Its repeats have the same id and body.
pub(super) struct Message {
    id: String,
    body: Bytes,
    /// For the URL's placeholders.
    pub(super) function: String,
    pub(super) version: String,
}

impl Message {
    fn new(id: String, kind: &str, data: &Value) -> Self {
        let text = |field: &str| data[field].as_str().unwrap_or_default().to_owned();
        let body =
            json!({ "type": kind, "timestamp": clock::utc(clock::unix_seconds()), "data": data });
        Self {
            id,
            body: body.to_string().into(),
            function: text("function_id"),
            version: text("function_version_id"),
        }
    }

    pub(super) fn waiting(facts: &VersionFacts) -> Self {
        let data = json!({
            "function_id": facts.function.to_string(),
            "function_version_id": facts.version.to_string(),
            "waiting": facts.waiting,
            "waited_ms": facts.waited.as_millis() as u64,
            "slots_free": facts.slots_free,
        });
        Self::new(
            format!("msg_{:032x}", u128::from_be_bytes(random::bytes())),
            "version.waiting",
            &data,
        )
    }

    /// Its id depends only on the session and the kind, so every node would give it the same one.
    pub(super) fn of_session(event: &SessionEvent) -> Self {
        let id = |bytes: &[u8]| RequestId::from_slice(bytes).map(|id| id.to_string());
        let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let kind = SESSION_EVENTS
            .iter()
            .find(|(_, kind)| *kind == event.kind())
            .map_or("", |(name, _)| name);
        let data = json!({
            "request_id": id(&event.request_id),
            "name": text(&event.name),
            "user": text(&pontoon_auth::user_name(&event.subject, id(&event.key))),
            "key_id": id(&event.key),
            "tenant_id": id(&event.tenant),
            "function": text(&event.function_name),
            "function_id": id(&event.function),
            "version": text(&event.version_name),
            "function_version_id": id(&event.version),
            "worker": text(&event.worker_name),
            "worker_host": text(&event.worker_host),
            "worker_id": id(&event.worker),
            "reason": text(&event.reason),
            "cause": text(&event.cause),
            "lasted_ms": event.lasted_ms,
        });
        // The specification forbids dots in an id.
        Self::new(
            format!(
                "msg_{}_{}",
                id(&event.request_id).unwrap_or_default(),
                kind.replace('.', "_")
            ),
            kind,
            &data,
        )
    }

    /// Returns the signature headers and the body.
    pub(super) fn signed(&self, secrets: &Secrets) -> (HeaderMap, Bytes) {
        let sent_at = clock::unix_seconds();
        let mut signed = format!("{}.{sent_at}.", self.id).into_bytes();
        signed.extend(&self.body);
        let signatures = secrets.0.iter().map(|secret| {
            let tag = hmac::sign(secret, &signed);
            format!("v1,{}", STANDARD.encode(tag))
        });
        let signatures = signatures.collect::<Vec<_>>().join(" ");
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("webhook-id", self.id.clone()),
            ("webhook-timestamp", sent_at.to_string()),
            ("webhook-signature", signatures),
        ] {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        }
        (headers, self.body.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_validated_and_never_appear_in_errors() {
        let good = format!("{PREFIX}{}", STANDARD.encode([7; 32]));
        assert_eq!(Secrets::parse(&good).unwrap().0.len(), 1);
        let both = format!("\u{20}{good}\r\n\n{good}\n");
        assert_eq!(Secrets::parse(&both).unwrap().0.len(), 2);
        let short = format!("{PREFIX}{}", STANDARD.encode([7; 23]));
        for bad in ["", "\n", &good[1..], &format!("{good}!"), &short] {
            let error = Secrets::parse(bad).err().unwrap();
            assert!(error.contains("openssl rand"), "{error}");
            assert!(!error.contains("Bw"), "{error}");
        }
    }
}
