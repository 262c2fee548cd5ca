//! Reaches the node of this machine through its Unix socket, which its configuration file leads to (O-ADM-1).

use super::exit::{Code, CommandError};
use pontoon_net::socket::{UnixStream, connect_unix};
use pontoon_schema::node_config::ADMIN_SOCKET;
use std::io;
use std::path::{Path, PathBuf};

/// The configuration of the packaged service.
pub(crate) const SYSTEM_CONFIG: &str = "/etc/pontoon/node.toml";

/// Whether an endpoint is the path of a node's configuration.
pub(crate) fn is_config(endpoint: &str) -> bool {
    !endpoint.contains("://")
        && Path::new(endpoint)
            .extension()
            .is_some_and(|end| end == "toml")
}

/// The path that a key of the configuration names.
pub(crate) fn path_in(config: &Path, keys: &[&str]) -> io::Result<PathBuf> {
    // The parser's error may quote the file.
    let file: toml::Table = pontoon_net::text::read(config)?
        .parse()
        .map_err(|_| io::Error::other("it is not valid TOML"))?;
    let file = toml::Value::from(file);
    let path = keys
        .iter()
        .try_fold(&file, |table, key| table.get(key))
        .and_then(toml::Value::as_str);
    let path = path.ok_or_else(|| io::Error::other(format!("it has no {}", keys.join("."))))?;
    Ok(config.with_file_name("").join(path))
}

pub(crate) async fn connect(config: &Path) -> Result<UnixStream, CommandError> {
    let failed = |path: &Path, code, cure: &str, error: io::Error| {
        let (code, cure) = match error.kind() {
            io::ErrorKind::PermissionDenied => (
                Code::Permission,
                "run this command with sudo, or give --endpoint and a token",
            ),
            _ => (code, cure),
        };
        CommandError::new(
            code,
            format!(
                "cannot use this machine's node: {}: {error}; {cure}",
                path.display()
            ),
        )
    };
    let data = path_in(config, &["data_dir"])
        .map_err(|error| failed(config, Code::Usage, "give --endpoint and a token", error))?;
    let socket = data.join(ADMIN_SOCKET);
    let cure = "check that the node is running, or give another one with --endpoint and a token";
    connect_unix(&socket)
        .await
        .map_err(|error| failed(&socket, Code::Unreachable, cure, error))
}
