//! Validates the `[webhook]` table of a node's configuration: the endpoint that is notified when calls wait for a worker, and of
//! the events of sessions.

use super::raw;
use super::{ConfigError, bad};
use crate::waits::{SESSION_EVENTS, Webhook};

/// The URL and the file with the signing secrets must both be set, or neither.
pub(super) fn check(raw: raw::Webhook, clear_text: bool) -> Result<Option<Webhook>, ConfigError> {
    let mut events = Vec::new();
    for name in raw.events.iter().filter(|name| *name != "version.waiting") {
        match SESSION_EVENTS.iter().find(|(known, _)| known == name) {
            Some((_, kind)) => events.push(*kind),
            None => {
                return bad(format!(
                    "webhook.events has {name:?}: use session.opened, session.ended or session.failed"
                ));
            }
        }
    }
    let webhook = match (raw.url, raw.secret_file) {
        (None, None) if raw.events.is_empty() => return Ok(None),
        (Some(url), Some(secret_file)) => Webhook {
            url,
            secret_file,
            clear_text,
            events,
        },
        (Some(_), None) => {
            return bad(
                "webhook.secret_file is missing: set it, so that the receiver can verify the sender",
            );
        }
        (None, _) => {
            return bad(
                "webhook.url is missing: set it, or remove webhook.secret_file and webhook.events",
            );
        }
    };
    let checked = webhook.receiver("0", "0");
    checked.map_err(|why| ConfigError(format!("webhook.url {why}")))?;
    Ok(Some(webhook))
}
