//! Validates the `[webhook]` table of a node's configuration: the endpoint that is notified when calls wait for a worker.

use super::raw;
use super::{ConfigError, bad};
use crate::waits::Webhook;

/// The URL and the file with the signing secrets must both be set, or neither.
pub(super) fn check(raw: raw::Webhook, clear_text: bool) -> Result<Option<Webhook>, ConfigError> {
    let webhook = match (raw.url, raw.secret_file) {
        (None, None) => return Ok(None),
        (Some(url), Some(secret_file)) => Webhook {
            url,
            secret_file,
            clear_text,
        },
        (Some(_), None) => {
            return bad(
                "webhook.secret_file is missing: set it, so that the receiver can verify the sender",
            );
        }
        (None, Some(_)) => {
            return bad("webhook.url is missing: set it, or remove webhook.secret_file");
        }
    };
    let checked = webhook.receiver("0", "0");
    checked.map_err(|why| ConfigError(format!("webhook.url {why}")))?;
    Ok(Some(webhook))
}
