//! The command line options of `pontoon connect`, and their validation.

use crate::guard::Guard;
use crate::nodes::Url;
use http::HeaderValue;
use pontoon_net::tls::dial::Trust;
use pontoon_net::{host, platform, text};
use pontoon_proto::head::{self, FUNCTION_NAME_MAX, SESSION_NAME_MAX};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

const KEY_VARIABLE: &str = "PONTOON_API_KEY";

/// The options of `pontoon connect`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// URLs of the cluster, in order of preference. All addresses of each name are used
    #[arg(required = true, value_name = "URL", value_delimiter = ',')]
    pub urls: Vec<String>,
    /// Local port, or IP:PORT. On Linux, only your user and root can call a loopback port
    #[arg(long, value_name = "[IP:]PORT", default_value = "0")]
    pub listen: String,
    /// Name or id of the function [default: the key's only one, or that of each call's model]
    #[arg(long, value_name = "NAME")]
    pub function: Option<String>,
    /// Join or create this named session, and leave it open at the exit [default: the first call opens a session, which ends at the exit]
    #[arg(long, value_name = "NAME")]
    pub session: Option<String>,
    /// How long the slot stays reserved while no node is reachable: at least the version's --window, and at most its --window-max
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u16).range(5..))]
    pub window: u16,
    /// File with the key, session token or JWT. It is read again every few seconds [default: the variable PONTOON_API_KEY]
    #[arg(long, value_name = "PATH")]
    pub api_key_file: Option<PathBuf>,
    /// File with the cluster's CA, which is trusted besides the system's
    #[arg(long, env = "PONTOON_CA_FILE", value_name = "PATH")]
    pub ca_file: Option<PathBuf>,
    /// Also accept requests for this host name, such as that of a container; repeatable
    #[arg(long, value_name = "NAME")]
    pub allow_host: Vec<String>,
    /// Allow listening beyond loopback, where anyone can use the credential, and http:// URLs beyond loopback
    #[arg(long)]
    pub insecure: bool,
    /// Serve all users of this machine, who then call with your credential
    #[arg(long)]
    pub any_user: bool,
}

/// Validated options.
pub(crate) struct Settings {
    pub(crate) urls: Vec<Url>,
    /// Set if any URL has TLS.
    pub(crate) trust: Option<Trust>,
    pub(crate) listen: SocketAddr,
    /// Only a port was given.
    pub(crate) is_localhost: bool,
    /// Only this process's user and root are served.
    pub(crate) checks_user: bool,
    pub(crate) identity: Identity,
    pub(crate) guard: Guard,
}

/// The caller, and what it calls.
pub(crate) struct Identity {
    pub(crate) credential: parking_lot::Mutex<HeaderValue>,
    pub(crate) file: Option<PathBuf>,
    pub(crate) window: u16,
    pub(crate) function: Option<HeaderValue>,
    pub(crate) session_name: Option<HeaderValue>,
}

impl Options {
    pub(crate) fn settings(self) -> Result<Settings, String> {
        let urls = self
            .urls
            .iter()
            .map(|url| Url::parse(url, self.insecure))
            .collect::<Result<Vec<_>, _>>()?;
        let trust = urls.iter().any(Url::has_tls).then(|| {
            let own = self.ca_file.as_deref().map(Trust::open).transpose()?;
            Trust::with_system(own.as_ref())
        });
        let port = self
            .listen
            .strip_prefix("localhost:")
            .unwrap_or(&self.listen)
            .parse::<u16>();
        let listen = port
            .clone()
            .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
            .or_else(|_| self.listen.parse());
        let listen =
            listen.map_err(|_| format!("--listen {:?} is not PORT or IP:PORT", self.listen))?;
        if !listen.ip().is_loopback() && !self.insecure {
            return Err(format!(
                "--listen {listen} would lend the credential to the network: give only a port, or add --insecure"
            ));
        }
        let file = self.api_key_file;
        let credential = read_credential(file.as_ref())?;
        Ok(Settings {
            urls,
            trust: trust.transpose().map_err(|problem| problem.0)?,
            listen,
            is_localhost: port.is_ok(),
            checks_user: listen.ip().is_loopback()
                && !self.any_user
                && !platform::is_portable()
                && !host::is_simulated(),
            guard: Guard {
                hosts: self.allow_host,
                allows_any_address: !listen.ip().is_loopback(),
            },
            identity: Identity {
                credential: credential.into(),
                file,
                window: self.window,
                function: self
                    .function
                    .map(|name| header("--function", &name, FUNCTION_NAME_MAX))
                    .transpose()?,
                session_name: self
                    .session
                    .map(|name| header("--session", &name, SESSION_NAME_MAX))
                    .transpose()?,
            },
        })
    }
}

fn header(flag: &str, name: &str, max: usize) -> Result<HeaderValue, String> {
    let valid = head::name(name.as_bytes(), max).filter(|name| name.trim() == *name);
    let value = valid.and_then(|name| HeaderValue::from_bytes(name.as_bytes()).ok());
    value.ok_or_else(|| {
        format!("{flag} must have 1 to {max} bytes, and no control characters or outer whitespace")
    })
}

/// The value of `x-pontoon-authorization`. Errors never quote the secret.
pub(crate) fn read_credential(file: Option<&PathBuf>) -> Result<HeaderValue, String> {
    let (source, text) = match file {
        // A key that was pasted as the path must not be printed.
        Some(path) => (
            "--api-key-file",
            text::read(path).map_err(|error| format!("cannot read --api-key-file: {error}"))?,
        ),
        None => (
            KEY_VARIABLE,
            std::env::var(KEY_VARIABLE)
                .map_err(|_| format!("no credential: set {KEY_VARIABLE}, or use --api-key-file"))?,
        ),
    };
    let secret = Some(text::secret(&text))
        .filter(|secret| !secret.is_empty() && secret.bytes().all(|byte| byte.is_ascii_graphic()));
    let value = secret.and_then(|secret| HeaderValue::try_from(format!("Bearer {secret}")).ok());
    let mut value = value
        .ok_or_else(|| format!("{source} must have only the key or token, without `Bearer`"))?;
    value.set_sensitive(true);
    Ok(value)
}
