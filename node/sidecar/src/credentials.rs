//! Reads the worker token and the worker key, from a file or the environment.

use super::Stop;
use pontoon_net::text;
use pontoon_net::worker_token::WorkerToken;
use std::path::Path;

/// The environment variable with the worker key.
pub(super) const KEY_VARIABLE: &str = "PONTOON_WORKER_KEY";

/// The environment variable with the worker token.
pub(super) const TOKEN_VARIABLE: &str = "PONTOON_WORKER_TOKEN";

/// Returns `None` if there is no file, and the variable is unset or empty.
pub(super) fn read_token(file: Option<&Path>) -> Result<Option<WorkerToken>, Stop> {
    let (source, text) = match file {
        Some(path) => {
            let source = format!("--worker-token-file {}", path.display());
            let text = text::read(path).map_err(|error| usage(format!("{source}: {error}")))?;
            (source, text)
        }
        None => match std::env::var_os(TOKEN_VARIABLE) {
            Some(text) if !text.is_empty() => (
                TOKEN_VARIABLE.to_owned(),
                text.to_string_lossy().into_owned(),
            ),
            _ => return Ok(None),
        },
    };
    let token = WorkerToken::parse(&text).map_err(|why| usage(format!("{source}: {why}")))?;
    Ok(Some(token))
}

pub(super) fn read_key(file: Option<&Path>) -> Result<String, Stop> {
    let text = match file {
        Some(path) => text::read(path)
            .map_err(|error| usage(format!("--worker-key-file {}: {error}", path.display())))?,
        None => std::env::var(KEY_VARIABLE).map_err(|_| {
            usage(format!(
                "no worker key: set {KEY_VARIABLE}, --worker-key-file or {TOKEN_VARIABLE}"
            ))
        })?,
    };
    let key = text::secret(&text);
    if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(usage(
            "the worker key is empty or has invalid characters: give only the secret, which starts with pnt_w_".to_owned(),
        ));
    }
    Ok(key.to_owned())
}

fn usage(text: String) -> Stop {
    Stop { code: 64, text }
}
