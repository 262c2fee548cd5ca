//! Reads the worker token and the worker key, from a file or the environment, and the key of the worker's server.

use super::Stop;
use pontoon_net::text;
use pontoon_net::worker_token::WorkerToken;
use std::path::{Path, PathBuf};

/// The environment variable with the worker key.
pub(super) const KEY_VARIABLE: &str = "PONTOON_WORKER_KEY";

/// The environment variable with the worker token.
pub(super) const TOKEN_VARIABLE: &str = "PONTOON_WORKER_TOKEN";

/// The environment variable with the URL of `--proxy`, which may have a password.
pub(super) const PROXY_VARIABLE: &str = "PONTOON_PROXY";

/// The variables that no child process inherits.
pub(super) const SECRET_VARIABLES: [&str; 3] = [KEY_VARIABLE, TOKEN_VARIABLE, PROXY_VARIABLE];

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

/// Reads a worker key. A worker token may stand in its place, and then supplies only its key.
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
    if WorkerToken::has_prefix(key) {
        let token = WorkerToken::parse(key)
            .map_err(|why| usage(format!("the worker key is a worker token, but {why}")))?;
        return Ok(token.key);
    }
    if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(usage(
            "the worker key is empty or has invalid characters: give only the secret, which starts with pnt_w_".to_owned(),
        ));
    }
    Ok(key.to_owned())
}

/// The maximum length of a server's key, in bytes.
const SERVER_KEY_MAX: usize = 4 << 10;

/// The file with the key of the worker's server, and that key at startup.
#[derive(Clone)]
pub(crate) struct ServerKey {
    file: PathBuf,
    first: String,
}

impl ServerKey {
    pub(super) fn open(file: PathBuf) -> Result<Self, Stop> {
        Ok(Self {
            first: read_server_key(&file)?,
            file,
        })
    }

    /// Reads the file again. Falls back to the first key.
    pub(super) fn current(&self) -> String {
        read_server_key(&self.file).unwrap_or_else(|_| self.first.clone())
    }
}

impl std::fmt::Debug for ServerKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

/// Reads the first key of a file. llama-server's `--api-key-file` has one on each line, and comments.
fn read_server_key(file: &Path) -> Result<String, Stop> {
    let fail = |cause: &dyn std::fmt::Display| {
        usage(format!("--server-key-file {}: {cause}", file.display()))
    };
    let text = text::read(file).map_err(|error| fail(&error))?;
    let mut keys = text
        .lines()
        .map(text::secret)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let key = keys.next().filter(|key| {
        key.len() <= SERVER_KEY_MAX && key.bytes().all(|byte| byte.is_ascii_graphic())
    });
    key.map(str::to_owned).ok_or_else(|| {
        fail(&"the file must have only the key, without `Bearer`, in at most 4 KiB of ASCII")
    })
}

fn usage(text: String) -> Stop {
    Stop { code: 64, text }
}
