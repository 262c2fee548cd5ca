//! Selects the cluster that a command connects to, from its arguments or from a context (a saved set of endpoints and
//! credentials). Also reads and writes the user's contexts file.
//!
//! The file stores the paths of tokens, never a token, so it is safe to copy and show.

use super::args::{ApiArgs, Output};
use super::exit::{Code, CommandError, not_found};
use super::local;
use pontoon_net::host::atomic_file;
use pontoon_net::platform;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The environment variable with the file's path.
const FILE_VARIABLE: &str = "PONTOON_CONTEXTS";

/// The environment variable with the token, used if no token file is given.
pub(super) const TOKEN_VARIABLE: &str = "PONTOON_TOKEN";

/// The default endpoint: a node on this machine.
pub(super) const ENDPOINT: &str = "http://127.0.0.1:10080";

/// The endpoints and credentials of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Target {
    /// One admin address, or several separated by commas.
    pub(super) endpoint: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) dns: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) ca_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) token_file: Option<PathBuf>,
}

/// The content of the contexts file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Contexts {
    /// The context for commands that name none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) current: Option<String>,
    #[serde(default)]
    pub(super) contexts: BTreeMap<String, Target>,
}

impl Target {
    /// The target of a command: its `--context`, else its `--endpoint`, else the current context, else without a token the node of
    /// this machine. Its other arguments override the context's values.
    pub(super) fn of(api: &ApiArgs) -> Result<Target, CommandError> {
        let of_context = match (&api.context, &api.endpoint) {
            (None, Some(config)) if local::is_config(config) => Target::local(Path::new(config)),
            (None, Some(endpoint)) => Target {
                endpoint: endpoint.clone(),
                ..Target::default()
            },
            (named, _) => {
                let all = Contexts::read(&path())?;
                let system = Path::new(local::SYSTEM_CONFIG);
                let has_token =
                    api.token_file.is_some() || std::env::var_os(TOKEN_VARIABLE).is_some();
                // A directory that this user can't enter may have a node too.
                if named.is_none()
                    && all.current.is_none()
                    && !has_token
                    && system.try_exists().unwrap_or(true)
                {
                    Target::local(system)
                } else {
                    all.target(named.as_deref())?
                }
            }
        };
        Ok(Target {
            endpoint: of_context.endpoint,
            dns: if api.dns.is_empty() {
                of_context.dns
            } else {
                api.dns.clone()
            },
            ca_file: api.ca_file.clone().or(of_context.ca_file),
            token_file: api.token_file.clone().or(of_context.token_file),
        })
    }

    /// The node of this machine that has this configuration.
    pub(super) fn local(config: &Path) -> Target {
        Target {
            endpoint: config.display().to_string(),
            ca_file: local::path_in(config, &["tls", "ca_file"]).ok(),
            ..Target::default()
        }
    }

    /// The configuration of a node on this machine, if commands use its socket.
    pub(super) fn local_config(&self) -> Option<&Path> {
        local::is_config(&self.endpoint).then(|| Path::new(&self.endpoint))
    }

    /// The arguments of a command that goes to this cluster.
    pub(super) fn api(&self) -> ApiArgs {
        ApiArgs {
            endpoint: Some(self.endpoint.clone()),
            context: None,
            dns: self.dns.clone(),
            ca_file: self.ca_file.clone(),
            token_file: self.token_file.clone(),
            output: Output::Table,
        }
    }

    /// Adds an endpoint, unless it is already listed.
    pub(super) fn add(&mut self, url: &str) {
        if !self.nodes().any(|node| node.endpoint == url) {
            self.endpoint = format!("{},{url}", self.endpoint);
        }
    }

    /// Removes the endpoints with this host and port, unless no other would be left. Returns whether it has removed any.
    pub(super) fn remove(&mut self, address: &str) -> bool {
        let is_kept = |url: &String| {
            url.rsplit("://")
                .next()
                .map(|rest| rest.trim_end_matches('/'))
                != Some(address)
        };
        let (kept, removed): (Vec<_>, Vec<_>) =
            self.nodes().map(|node| node.endpoint).partition(is_kept);
        let changes = !kept.is_empty() && !removed.is_empty();
        if changes {
            self.endpoint = kept.join(",");
        }
        changes
    }

    /// One target for each endpoint.
    pub(super) fn nodes(&self) -> impl Iterator<Item = Target> {
        self.endpoint.split(',').map(|endpoint| Target {
            endpoint: endpoint.trim().to_owned(),
            ..self.clone()
        })
    }
}

impl Contexts {
    /// Reads the contexts file. A missing file counts as empty.
    pub(super) fn read(path: &Path) -> Result<Contexts, CommandError> {
        let text = match pontoon_net::text::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(|error| unusable(path, &error))?,
        };
        toml::from_str(&text).map_err(|error| unusable(path, &error))
    }

    pub(super) fn write(&self, path: &Path) -> Result<(), CommandError> {
        if path.as_os_str().is_empty() {
            let text =
                "there is no directory for contexts: set HOME, or set PONTOON_CONTEXTS to a file";
            return Err(CommandError::new(Code::Usage, text));
        }
        let text = toml::to_string(self).map_err(|error| unusable(path, &error))?;
        let folder = path.parent().unwrap_or(Path::new("."));
        fs::create_dir_all(folder)
            .and_then(|()| atomic_file::replace(path, text.as_bytes(), 0o600))
            .map_err(|error| unusable(path, &error))
    }

    /// The named context, else the current one, else the default endpoint.
    fn target(&self, named: Option<&str>) -> Result<Target, CommandError> {
        match named.or(self.current.as_deref()) {
            Some(name) => self.get(name).cloned(),
            None => Ok(Target {
                endpoint: ENDPOINT.to_owned(),
                ..Target::default()
            }),
        }
    }

    pub(super) fn get(&self, name: &str) -> Result<&Target, CommandError> {
        let known = self.contexts.keys().map(String::as_str);
        let found = self.contexts.get(name);
        found.ok_or_else(|| not_found("context", name, known))
    }

    /// Creates a context, or updates the fields that are set in `change`.
    pub(super) fn set(&mut self, name: &str, change: Target) -> Result<(), CommandError> {
        let known = self.contexts.entry(name.to_owned()).or_default();
        if !change.endpoint.is_empty() {
            known.endpoint = change.endpoint;
        }
        if !change.dns.is_empty() {
            known.dns = change.dns;
        }
        known.ca_file = change.ca_file.or(known.ca_file.take());
        known.token_file = change.token_file.or(known.token_file.take());
        if known.endpoint.is_empty() {
            Err(CommandError::new(
                Code::Usage,
                format!(
                    "context {name:?} is new: give the admin address of its nodes with --endpoint"
                ),
            ))
        } else {
            Ok(())
        }
    }
}

/// Removes a node's admin address from the context that a command uses, if it uses one. Returns the context's name if it has changed.
pub(super) fn forget_endpoint(
    api: &ApiArgs,
    address: &str,
) -> Result<Option<String>, CommandError> {
    if api.context.is_none() && api.endpoint.is_some() {
        return Ok(None);
    }
    let mut all = Contexts::read(&path())?;
    let name = api.context.clone().or(all.current.clone());
    let changed = name.filter(|name| {
        all.contexts
            .get_mut(name)
            .is_some_and(|target| target.remove(address))
    });
    changed
        .map(|name| all.write(&path()).map(|()| name))
        .transpose()
}

/// The path of the contexts file (XDG Base Directory Specification).
pub(super) fn path() -> PathBuf {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let folder = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    let folder =
        folder.or_else(|| Some(Path::new(&variable(platform::HOME_VARIABLE)?).join(".config")));
    let file = folder.map(|folder| folder.join("pontoon/contexts.toml"));
    let file = variable(FILE_VARIABLE).map(PathBuf::from).or(file);
    // Without a home directory the path is empty. That is an error only when saving.
    file.unwrap_or_default()
}

fn unusable(path: &Path, error: &dyn std::fmt::Display) -> CommandError {
    let text = format!("cannot use the contexts file {}: {error}", path.display());
    CommandError::new(Code::Usage, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(endpoint: &str) -> Target {
        Target {
            endpoint: endpoint.to_owned(),
            ..Target::default()
        }
    }

    #[test]
    fn a_context_keeps_omitted_fields_and_is_persisted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/contexts.toml");
        let mut all = Contexts::read(&path).unwrap();
        assert!(
            all.set("prod", Target::default())
                .unwrap_err()
                .text
                .contains("--endpoint")
        );
        all = Contexts::default();
        let token_file = Some(PathBuf::from("/etc/token"));
        all.set(
            "prod",
            Target {
                token_file: token_file.clone(),
                ..target("a,b")
            },
        )
        .unwrap();
        all.set("prod", target("c")).unwrap();
        all.current = Some("prod".to_owned());
        all.write(&path).unwrap();
        let read = Contexts::read(&path).unwrap();
        assert_eq!(read, all);
        let prod = read.target(None).unwrap();
        assert_eq!((prod.endpoint.as_str(), prod.token_file), ("c", token_file));
        assert!(read.target(Some("test")).unwrap_err().text.contains("prod"));
        fs::write(&path, "token = 'x'").unwrap();
        assert_eq!(Contexts::read(&path).unwrap_err().code, Code::Usage);
    }

    #[test]
    fn contexts_saved_by_notepad_or_powershell_are_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}[contexts.prod]\r\nendpoint = 'a:1'\r\n";
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), utf16] {
            fs::write(&file, bytes).unwrap();
            assert_eq!(
                Contexts::read(file.path()).unwrap().contexts["prod"],
                target("a:1")
            );
        }
    }

    #[test]
    fn endpoints_are_added_once_and_the_last_one_stays() {
        let mut cluster = target("https://a:1/, b:1");
        cluster.add("https://c:1");
        cluster.add("https://c:1");
        assert_eq!(
            ["a:1", "a:1", "b:1", "c:1"].map(|address| cluster.remove(address)),
            [true, false, true, false]
        );
        assert_eq!(cluster.endpoint, "https://c:1");
    }

    #[test]
    fn without_a_context_commands_go_to_this_machine() {
        let none = Contexts::default();
        assert_eq!(none.target(None).unwrap(), target(ENDPOINT));
    }
}
