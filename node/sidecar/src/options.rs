//! The sidecar's command line options, and their validation.

use super::Stop;
use super::credentials::{ServerKey, read_key, read_token};
use super::transport::Transport;
use super::worker::health::{Check, LastReceived, Probe};
use super::worker::shell::{Runner, Shell};
use super::worker::target::Target;
use http::uri::Authority;
use pontoon_net::discovery::address::Address;
use pontoon_net::forward_proxy::ForwardProxy;
use pontoon_net::tls::dial::Trust;
use pontoon_net::{duration, platform};

use pontoon_proto::connect::SPARES_MAX;
use pontoon_proto::id::VersionId;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The kubelet sets this in every container, also with `enableServiceLinks: false`.
const POD_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";

/// Runs beside a worker: attaches it to nodes and forwards its sessions.
///
/// With the token that `pontoon publish` prints, in PONTOON_WORKER_TOKEN or --worker-token-file, it needs only --worker.
/// Otherwise give --nodes, --region, and a worker key in PONTOON_WORKER_KEY or --worker-key-file. Secrets are never flag
/// values, because other users of the machine can read those. A duration without a unit is in seconds.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Address of the worker, which is a gRPC or HTTP server: HOST:PORT, https://HOST:PORT or unix:/PATH
    #[arg(
        long,
        value_name = "ADDRESS",
        required_unless_present = "install",
        default_value = "",
        hide_default_value = true,
        help_heading = "Worker"
    )]
    pub worker: String,
    /// Address of the worker's gRPC port, if it has two, as Triton and MLServer do. All other calls go to --worker, over HTTP/1.1
    #[arg(long, value_name = "ADDRESS", help_heading = "Worker")]
    pub grpc_worker: Option<String>,
    /// Name of the worker in lists. A second sidecar with the same name and worker process stands by [default: its address]
    #[arg(long, value_name = "NAME", help_heading = "Worker")]
    pub name: Option<String>,
    /// Maximum number of concurrent sessions, 1 to 16384; the version's own limit applies too
    #[arg(long, value_name = "N", help_heading = "Worker")]
    pub slots: Option<u32>,
    /// Mark a slow or rented worker as a spare: it gets a stateless call only once that has waited this long for the others,
    /// and a session only if they have no unused slot
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, help_heading = "Worker")]
    pub spare_after: Option<Duration>,
    /// Host header for the worker, such as localhost:8000 for a server that rejects other names. Origin, Referer and Location are
    /// rewritten to match [default: the host that the client called]
    #[arg(long, value_name = "HOST", help_heading = "Worker")]
    pub host: Option<String>,
    /// File with the CA of the worker's certificate, for https://
    #[arg(long, value_name = "PATH", help_heading = "Worker")]
    pub worker_ca_file: Option<PathBuf>,
    /// File with the server's own API key, as given to `llama-server --api-key` or vLLM. Calls without an authorization
    /// header of their own get it as a bearer token. It is read again when the worker restarts
    #[arg(long, value_name = "PATH", help_heading = "Worker")]
    pub server_key_file: Option<PathBuf>,

    /// File with the worker token
    #[arg(long, value_name = "PATH", help_heading = "Cluster and credentials")]
    pub worker_token_file: Option<PathBuf>,
    /// File with the worker key, or with a worker token of which only the key is used
    #[arg(long, value_name = "PATH", help_heading = "Cluster and credentials")]
    pub worker_key_file: Option<PathBuf>,
    /// Worker ports of nodes, or of load balancers in front of them: HOST:PORT, an SRV name such as
    /// _pontoon-worker._tcp.eu.example.com, or https://HOST[/PATH] for an ingress or CDN. The sidecar attaches to two nodes or
    /// more, first in its own region [default: the token's]
    #[arg(
        long,
        visible_alias = "node",
        value_name = "ADDRESS,...",
        value_delimiter = ',',
        help_heading = "Cluster and credentials"
    )]
    pub nodes: Vec<String>,
    /// Home region of the worker [default: the token's]
    #[arg(long, value_name = "NAME", help_heading = "Cluster and credentials")]
    pub region: Option<String>,
    /// File with the CA of the nodes' certificates; enables TLS to nodes [default: the token's CA, else
    /// plaintext, or the system's CAs for https://]
    #[arg(
        long,
        env = "PONTOON_CA_FILE",
        value_name = "PATH",
        help_heading = "Cluster and credentials"
    )]
    pub ca_file: Option<PathBuf>,
    /// Id of the function version that the worker runs; if given, a key for another version is rejected
    #[arg(long, value_name = "UUID", help_heading = "Cluster and credentials")]
    pub version_id: Option<String>,

    /// Test the path to the nodes, the key and the worker step by step, and exit without attaching. Exit codes: 0 passed, 64 wrong
    /// options, 69 a network step or the worker failed, 77 the key was rejected
    #[arg(long, help_heading = "Setup")]
    pub check: bool,
    /// With --check, as for --install: one node that passes is enough, and the last line has the findings as JSON
    #[arg(long, hide = true, requires = "check")]
    pub any_node: bool,
    /// Run --check, and install or upgrade a systemd or Windows service with these options. Without other options, upgrade the
    /// installed ones. On other machines, run in the foreground
    #[arg(long, conflicts_with_all = ["check", "exit_with_stdin"], help_heading = "Setup")]
    pub install: bool,
    /// Drain and remove the service that was installed for this --worker and --name
    #[arg(long, conflicts_with_all = ["check", "install"], help_heading = "Setup")]
    pub uninstall: bool,
    /// With --install: the service's user [default: the installed one; else that of a forking server, or pontoon-worker]
    #[arg(
        long,
        value_name = "NAME",
        requires = "install",
        help_heading = "Setup"
    )]
    pub user: Option<String>,
    /// With --install: pass this environment variable to the worker's command; repeatable [default: CUDA_*, HIP_*, HSA_*, NCCL_*,
    /// ROCR_*, HF_*, LLAMA_*, OLLAMA_*, VLLM_* and LD_LIBRARY_PATH, except for secrets]
    #[arg(
        long,
        value_name = "NAME",
        requires = "install",
        help_heading = "Setup"
    )]
    pub env: Vec<String>,
    /// With --install: read the user's environment from standard input, as `env -0` prints it
    #[arg(long, hide = true, requires = "install")]
    pub env_on_stdin: bool,

    /// Health check for the worker: auto (any response; a 503 from GET /health delays the start, and later ejects the worker),
    /// grpc, grpc:SERVICE, http:/PATH (a 2xx) or tcp. On another port: http://HOST:PORT/PATH, https://HOST:PORT/PATH
    /// (needs --worker-ca-file) or grpc://HOST:PORT[/SERVICE]
    #[arg(
        long,
        value_name = "HOW",
        default_value = "auto",
        help_heading = "Health"
    )]
    pub health: String,
    /// Time after which a worker is considered dead if it is unreachable, if it responds to no health check and sends
    /// no data, or if no --canary passes. With a command, also if GET /health returns 503 while it has no sessions and calls
    #[arg(long, value_name = "DURATION", default_value = "300s", value_parser = duration::or_seconds, help_heading = "Health")]
    pub dead_after: Duration,
    /// Shell command that makes one small inference, such as a curl line. It runs only after calls have stalled or failed, or GET /health
    /// has returned 503, and takes no slot. If none exits with 0 within --dead-after, the worker is dead
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = "Health")]
    pub canary: Option<String>,
    /// Exit if the worker isn't healthy within this time [default: wait forever]
    #[arg(long, value_name = "DURATION", value_parser = duration::or_seconds, help_heading = "Health")]
    pub worker_wait: Option<Duration>,
    /// Address on which to serve /livez, /readyz and /metrics
    #[arg(long, value_name = "HOST:PORT", help_heading = "Health")]
    pub ops: Option<String>,

    /// URL that receives a POST of {"request_id", "reason"} when a session has ended
    #[arg(
        long,
        value_name = "http://HOST:PORT/PATH",
        help_heading = "Sessions and shutdown"
    )]
    pub on_end: Option<String>,
    /// Restart the worker after each session, so that each has a process and a TMPDIR of its own; one session at a time
    #[arg(long, requires = "command", help_heading = "Sessions and shutdown")]
    pub recycle: bool,
    /// Shell command that loads a session's state before its first call, on a version with --saved. It gets PONTOON_SESSION_ID,
    /// PONTOON_SESSION_KEY and PONTOON_SESSION_SERIAL, and with --recycle the run's TMPDIR. If it fails, the session ends
    #[arg(long, value_name = "COMMAND", requires = "save", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = "Sessions and shutdown")]
    pub restore: Option<String>,
    /// Shell command that stores a session's state after its end, with the same variables. It is repeated until it succeeds
    #[arg(long, value_name = "COMMAND", requires = "restore", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = "Sessions and shutdown")]
    pub save: Option<String>,
    /// URL that receives a POST of {"worker_id", "reason"} when the worker begins to drain, and a DELETE when
    /// it is undrained
    #[arg(
        long,
        value_name = "http://HOST:PORT/PATH",
        help_heading = "Sessions and shutdown"
    )]
    pub on_drain: Option<String>,
    /// Timeout for sessions to end after SIGTERM, or with --save for their saves, and for calls after the worker has closed its port; the remaining ones are aborted
    #[arg(long, value_name = "DURATION", default_value = "300s", value_parser = duration::or_seconds, help_heading = "Sessions and shutdown")]
    pub drain_timeout: Duration,
    /// Exit immediately when standard input closes, for example when the parent process dies
    #[arg(long, help_heading = "Sessions and shutdown")]
    pub exit_with_stdin: bool,

    /// HTTP proxy for the connections to nodes, except for hosts in NO_PROXY [default: HTTPS_PROXY, if a
    /// direct connection fails]
    #[arg(
        long,
        value_name = "http://[USER:PASSWORD@]HOST:PORT",
        env = crate::credentials::PROXY_VARIABLE,
        hide_env_values = true,
        help_heading = "Network"
    )]
    pub proxy: Option<String>,
    /// DNS servers to use [default: the system's]
    #[arg(
        long,
        env = "PONTOON_DNS",
        value_name = "IP:PORT,...",
        value_delimiter = ',',
        help_heading = "Network"
    )]
    pub dns: Vec<SocketAddr>,
    /// Minimum number of idle connections to each attached node, 0 to 64. They save a call the round trips of a dial
    /// [default: one for each slot, at most 8]
    #[arg(long, value_name = "N", help_heading = "Network")]
    pub spare_tunnels: Option<u32>,
    /// Use the system's TCP congestion control on connections to nodes [default: BBR, if the kernel allows it]
    #[arg(long, help_heading = "Network")]
    pub no_bbr: bool,
    /// Memory for data in flight on all tunnels together, in bytes. If it is used up, transfers slow down
    #[arg(long, value_name = "BYTES", default_value_t = pontoon_net::budget::DEFAULT, help_heading = "Network")]
    pub window_bytes: usize,

    /// Command that starts the worker. It is restarted when it exits, and stopped with the sidecar
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

/// A key; its `Debug` form hides it (O-LOG-1).
#[derive(Clone)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

/// Validated options.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The worker's address.
    pub worker: Target,
    /// The address of its gRPC port, if that is another one.
    pub grpc_worker: Option<Target>,
    /// The `Host` header for the worker; `None` keeps the client's.
    pub host: Option<String>,
    /// Makes the connections to nodes.
    pub transport: Arc<Transport>,
    /// The configured addresses of nodes or their load balancers.
    pub nodes: Vec<String>,
    /// The filesystem directory in which the list of discovered nodes is saved.
    pub state_directory: Option<PathBuf>,
    /// Whether the sidecar tells nodes its worker's fingerprint, so that a successor can take over (K-ATT-8).
    pub sends_fingerprint: bool,
    /// The worker's home region.
    pub region: String,
    /// The version that the key must be for; `None` for any.
    pub version: Option<VersionId>,
    /// Maximum number of concurrent sessions; 0 for the version's own limit.
    pub slots: u32,
    /// Set for a spare worker: how long a stateless call waits for the others.
    pub spare_after: Option<Duration>,
    /// The minimum number of idle links per attached node; `None` derives it from the number of slots.
    pub spares: Option<u32>,
    /// The worker's name in lists.
    pub name: String,
    /// The health check of the worker.
    pub check: Check,
    /// The address of that check, if it is not the worker's own.
    pub health_port: Option<Target>,
    /// How long a worker that accepts connections may be unresponsive (`--dead-after`).
    pub dead_after: Duration,
    /// The shell command that tests a worker that is in doubt.
    pub canary: Option<String>,
    /// The URL that is notified of ended sessions.
    pub on_end: Option<http::Uri>,
    /// The URL that is notified of drains.
    pub on_drain: Option<http::Uri>,
    /// The address of the ops port.
    pub ops: Option<String>,
    /// How long a draining sidecar waits for its sessions.
    pub drain_timeout: Duration,
    /// The sidecar runs in Kubernetes, where no successor follows a SIGTERM.
    pub is_in_pod: bool,
    /// How long to wait for a healthy worker; `None` waits indefinitely.
    pub worker_wait: Option<Duration>,
    /// The worker key that was read at startup.
    pub key: Secret,
    /// The key's file, which is read again for each connection to a node.
    pub key_file: Option<PathBuf>,
    /// The command that starts the worker; empty if the sidecar does not run it.
    pub command: Vec<OsString>,
    /// Whether each session gets a worker process of its own.
    pub recycle: bool,
    /// Set if the sidecar restores and saves its sessions.
    pub saves: Option<SaveCommands>,
}

/// `--restore` and `--save`.
#[derive(Clone, Debug)]
pub struct SaveCommands {
    /// Loads a session's state.
    pub restore: String,
    /// Stores it.
    pub save: String,
    /// Runs them.
    pub runner: Arc<dyn Runner>,
}

impl Options {
    /// Validates the options.
    ///
    /// # Errors
    ///
    /// Exit code 64, and one line with the option and its allowed values.
    pub fn settings(self) -> Result<Settings, Stop> {
        if cfg!(windows)
            && (!self.command.is_empty() || self.canary.is_some() || self.save.is_some())
        {
            return Err(usage(
                "`-- COMMAND`, --canary and --save are not supported on Windows: omit them and start the server yourself, or run the Linux sidecar in WSL",
            ));
        }
        if let Some(host) = &self.host
            && !host
                .parse()
                .is_ok_and(|host: Authority| !host.as_str().contains('@'))
        {
            return Err(usage(&format!("--host {host:?} is not HOST or HOST:PORT")));
        }
        let ca = self.worker_ca_file.as_deref();
        let worker = Target::parse(&self.worker, ca, self.host.as_deref());
        let mut worker = worker.map_err(|why| usage(&format!("--worker: {why}")))?;
        worker.server_key = self.server_key_file.map(ServerKey::open).transpose()?;
        if self.grpc_worker.as_ref() == Some(&self.worker) {
            return Err(usage(
                "--grpc-worker is the same address as --worker: omit it if one port serves everything",
            ));
        }
        let grpc_worker = self
            .grpc_worker
            .as_deref()
            .map(|address| Target::parse(address, ca, self.host.as_deref()));
        let grpc_worker = grpc_worker
            .transpose()
            .map_err(|why| usage(&format!("--grpc-worker: {why}")))?;
        let proxy = match self.proxy.as_ref().filter(|url| !url.is_empty()) {
            None => ForwardProxy::from_environment(),
            Some(url) => ForwardProxy::new(url).map_err(|why| usage(&format!("--proxy {why}")))?,
        };
        let token = read_token(self.worker_token_file.as_deref())?;
        let nodes = match &token {
            Some(token) if self.nodes.is_empty() => token.nodes.clone(),
            _ => self.nodes,
        };
        if nodes.is_empty() {
            return Err(usage(
                "--nodes is missing: give the nodes' worker ports, or set PONTOON_WORKER_TOKEN",
            ));
        }
        let trust = match (&self.ca_file, &token) {
            (Some(file), _) => Some(Trust::open(file)),
            (None, Some(token)) if !token.authorities.is_empty() => {
                Some(Trust::of(&token.authorities))
            }
            (None, _) => None,
        };
        let trust = trust.transpose().map_err(|problem| usage(&problem.0))?;
        let transport = Transport::new(&nodes, trust, proxy, !self.no_bbr);
        let transport = transport.map_err(|why| usage(&why))?;
        let region = self.region.or_else(|| Some(token.as_ref()?.region.clone()));
        let region = region.filter(|region| !region.is_empty()).ok_or_else(|| {
            usage("--region is missing or empty: give the worker's home region, or set PONTOON_WORKER_TOKEN")
        })?;
        let version = match &self.version_id {
            None => None,
            Some(text) => Some(
                text.parse()
                    .map_err(|_| usage(&format!("--version-id {text:?} is not a UUID")))?,
            ),
        };
        if let Some(slots) = self.slots
            && !(1..=16_384).contains(&slots)
        {
            return Err(usage(&format!("--slots {slots} is not from 1 to 16384")));
        }
        if self.recycle && self.slots.is_some_and(|slots| slots != 1) {
            return Err(usage(
                "--slots must be 1 with --recycle, because each session gets a process of its own",
            ));
        }
        if let Some(spares) = self.spare_tunnels.filter(|spares| *spares > SPARES_MAX) {
            let text = format!("--spare-tunnels {spares} is not from 0 to {SPARES_MAX}");
            return Err(usage(&text));
        }
        let (check, health_port) = health(&self.health, ca)?;
        if self.dead_after < Duration::from_secs(2) {
            return Err(usage(
                "--dead-after must be 2s or more, because the worker is checked every 2 s",
            ));
        }
        let on_end = self
            .on_end
            .as_deref()
            .map(|url| hook_url("--on-end", url))
            .transpose()?;
        let on_drain = self
            .on_drain
            .as_deref()
            .map(|url| hook_url("--on-drain", url))
            .transpose()?;
        if let Some(ops) = &self.ops {
            address("--ops", ops)?;
        }
        let state_directory = state_directory();
        if self.save.is_some() && state_directory.is_none() && !pontoon_net::host::is_simulated() {
            return Err(usage(
                "--save needs a state directory for unsaved sessions: set STATE_DIRECTORY or HOME",
            ));
        }
        let saves = self
            .restore
            .zip(self.save)
            .map(|(restore, save)| SaveCommands {
                restore,
                save,
                runner: Arc::new(Shell),
            });
        let key_file = self.worker_key_file;
        let key = match (&key_file, token) {
            (None, Some(token)) => Secret(token.key),
            (file, _) => Secret(read_key(file.as_deref())?),
        };
        Ok(Settings {
            name: self.name.unwrap_or(self.worker),
            worker,
            grpc_worker,
            host: self.host,
            transport: Arc::new(transport),
            nodes,
            state_directory,
            // The worker can't outlive the sidecar if it is its child process, or with `--recycle`. Saved sessions move instead.
            sends_fingerprint: self.command.is_empty() && !self.recycle && saves.is_none(),
            saves,
            region,
            version,
            slots: if self.recycle {
                1
            } else {
                self.slots.unwrap_or(0)
            },
            command: self.command,
            recycle: self.recycle,
            spare_after: self.spare_after,
            spares: self.spare_tunnels,
            check,
            health_port,
            dead_after: self.dead_after,
            canary: self.canary,
            on_end,
            on_drain,
            ops: self.ops,
            drain_timeout: self.drain_timeout,
            is_in_pod: !pontoon_net::host::is_simulated()
                && std::env::var_os(POD_VARIABLE).is_some(),
            worker_wait: self.worker_wait,
            key,
            key_file,
        })
    }
}

/// systemd's state directory, or else the user's.
fn state_directory() -> Option<PathBuf> {
    let variable = |name| {
        std::env::split_paths(&std::env::var_os(name)?)
            .next()
            .filter(|path| path.is_absolute())
    };
    let of_user = || {
        variable("XDG_STATE_HOME")
            .or_else(|| Some(variable(platform::HOME_VARIABLE)?.join(".local/state")))
    };
    variable("STATE_DIRECTORY").or_else(|| Some(of_user()?.join("pontoon")))
}

fn usage(text: &str) -> Stop {
    Stop {
        code: 64,
        text: text.to_owned(),
    }
}

fn address(option: &str, text: &str) -> Result<(), Stop> {
    match text.parse::<Address>() {
        Ok(_) => Ok(()),
        Err(why) => Err(usage(&format!("{option}: {why}"))),
    }
}

/// Parses `--health`: the check, and its address if it names one. `ca` is for https://.
fn health(text: &str, ca: Option<&Path>) -> Result<(Check, Option<Target>), Stop> {
    let bad = || {
        usage(&format!(
            "--health {text:?} is not auto, grpc, grpc:SERVICE, http:/PATH, tcp, http://HOST:PORT/PATH, https://HOST:PORT/PATH or grpc://HOST:PORT[/SERVICE]"
        ))
    };
    let Some((scheme @ ("http" | "https" | "grpc"), _)) = text.split_once("://") else {
        return Ok((Check::parse(text).ok_or_else(bad)?, None));
    };
    let uri: http::Uri = text.parse().map_err(|_| bad())?;
    let authority = uri.authority().ok_or_else(bad)?;
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let with_port = |usual: u16| {
        if authority.as_str() == authority.host() {
            format!("{authority}:{usual}")
        } else {
            authority.to_string()
        }
    };
    let (check, address) = match (scheme, path) {
        ("grpc", "/") => ("grpc".to_owned(), authority.to_string()),
        ("grpc", _) => (path.replacen('/', "grpc:", 1), authority.to_string()),
        ("http", _) => (format!("http:{path}"), with_port(80)),
        _ => (
            format!("http:{path}"),
            format!("https://{}", with_port(443)),
        ),
    };
    let mut target =
        Target::parse(&address, ca, None).map_err(|why| usage(&format!("--health: {why}")))?;
    // An installation records the users of the ports that get calls. This one follows its first listener.
    target.users = Default::default();
    Ok((Check::parse(&check).ok_or_else(bad)?, Some(target)))
}

fn hook_url(flag: &str, text: &str) -> Result<http::Uri, Stop> {
    let bad = || usage(&format!("{flag} {text:?} is not http://HOST:PORT/PATH"));
    let uri: http::Uri = text.parse().map_err(|_| bad())?;
    let plain = uri.scheme_str() == Some("http") && uri.authority().is_some();
    plain.then_some(uri).ok_or_else(bad)
}

impl Settings {
    /// The health check of the worker.
    pub(super) fn health_probe(&self, heard: LastReceived) -> Probe {
        let port =
            |target, check| Probe::for_other_port(target, check, self.dead_after, heard.clone());
        let check = self.check.clone();
        let mut grpc_check = Check::Alive;
        let mut others = Vec::new();
        let own = match &self.health_port {
            Some(target) => {
                others.push(port(target, check));
                Check::Alive
            }
            None if self.grpc_worker.is_some() && matches!(check, Check::Grpc(_)) => {
                grpc_check = check;
                Check::Alive
            }
            None => check,
        };
        others.extend(
            self.grpc_worker
                .as_ref()
                .map(|target| port(target, grpc_check)),
        );
        Probe::new(&self.worker, own, self.dead_after, heard.clone())
            .with_other_ports(others, self.grpc_worker.is_some())
    }

    /// Reloads the worker key from its file. Falls back to the key from startup if the file can't be read.
    pub(super) fn current_key(&self) -> Secret {
        let Some(file) = &self.key_file else {
            return self.key.clone();
        };
        read_key(Some(file)).map(Secret).unwrap_or_else(|stop| {
            tracing::warn!(cause = stop.text, "cannot reload the worker key");
            self.key.clone()
        })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    #[test]
    fn key_file_is_reloaded_for_each_connection() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let write = |text: &str| std::fs::write(file.path(), text).expect("written");
        write("\u{feff}first\r\n");
        let asked = Options {
            worker_key_file: Some(file.path().to_owned()),
            ..options()
        };
        let settings = asked.settings().expect("settings");
        assert_eq!(settings.current_key().0, "first");
        write("second\n");
        assert_eq!(settings.current_key().0, "second");
        write("");
        assert_eq!(settings.current_key().0, "first");
    }

    #[test]
    fn a_token_supplies_what_the_flags_omit() {
        let token = pontoon_net::worker_token::WorkerToken {
            key: "key".to_owned(),
            region: "eu".to_owned(),
            nodes: vec!["gw.example.com:10086".to_owned()],
            authorities: Vec::new(),
        };
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), token.expose()).expect("written");
        let with_flags = Options {
            worker_token_file: Some(file.path().to_owned()),
            worker_key_file: None,
            ..options()
        };
        let without = Options {
            nodes: Vec::new(),
            region: None,
            ..with_flags.clone()
        };
        let summary = |options: Options| {
            let settings = options.settings().expect("settings");
            [
                settings.current_key().0,
                settings.region,
                settings.nodes.concat(),
            ]
        };
        let as_key = Options {
            worker_key_file: Some(file.path().to_owned()),
            ..options()
        };
        assert_eq!(
            summary(as_key.clone()),
            ["key", "us-east", "127.0.0.1:10086"]
        );
        assert_eq!(summary(without), ["key", "eu", "gw.example.com:10086"]);
        assert_eq!(summary(with_flags), ["key", "us-east", "127.0.0.1:10086"]);
        std::fs::write(file.path(), &token.expose()[..20]).expect("written");
        let error = as_key.settings().expect_err("it is truncated");
        assert!(error.text.contains("truncated"), "{error}");
    }

    pub(crate) fn options() -> Options {
        Options {
            install: false,
            uninstall: false,
            user: None,
            env: Vec::new(),
            env_on_stdin: false,
            worker: "127.0.0.1:8001".to_owned(),
            grpc_worker: None,
            worker_ca_file: None,
            host: None,
            server_key_file: None,
            proxy: None,
            no_bbr: false,
            window_bytes: 0,
            check: false,
            any_node: false,
            nodes: vec!["127.0.0.1:10086".to_owned()],
            region: Some("us-east".to_owned()),
            worker_token_file: None,
            version_id: None,
            slots: None,
            spare_after: None,
            spare_tunnels: None,
            name: None,
            health: "auto".to_owned(),
            dead_after: Duration::from_secs(300),
            canary: None,
            on_end: None,
            restore: None,
            save: None,
            on_drain: None,
            ops: None,
            dns: Vec::new(),
            drain_timeout: Duration::from_secs(300),
            worker_wait: None,
            worker_key_file: Some("/nowhere/key".into()),
            ca_file: None,
            exit_with_stdin: false,
            recycle: false,
            command: Vec::new(),
        }
    }

    #[test]
    fn each_malformed_option_is_one_clear_line() {
        type Spoil = fn(&mut Options);
        let cases: [(&str, Spoil); 23] = [
            ("--server-key-file", |o| {
                o.server_key_file = Some("/dev/null".into())
            }),
            ("--grpc-worker", |o| o.grpc_worker = Some("8002".to_owned())),
            ("--grpc-worker", |o| o.grpc_worker = Some(o.worker.clone())),
            ("--host", |o| o.host = Some("a b".to_owned())),
            ("--proxy", |o| o.proxy = Some("ftp://x".to_owned())),
            ("--dead-after", |o| o.dead_after = Duration::ZERO),
            ("--worker", |o| o.worker = "8001".to_owned()),
            ("--nodes", |o| o.nodes = vec!["a:0".to_owned()]),
            ("--nodes", |o| o.nodes = vec!["http://a".to_owned()]),
            ("--nodes", |o| o.nodes.push("https://a".to_owned())),
            ("--nodes", |o| o.nodes.clear()),
            ("--region", |o| o.region = Some(String::new())),
            ("--region", |o| o.region = None),
            ("--worker-token-file", |o| {
                o.worker_token_file = Some("/dev/null".into())
            }),
            ("--version-id", |o| o.version_id = Some("7".to_owned())),
            ("--slots", |o| o.slots = Some(0)),
            ("--spare-tunnels", |o| o.spare_tunnels = Some(65)),
            ("--slots", |o| (o.slots, o.recycle) = (Some(2), true)),
            ("--health", |o| o.health = "icmp".to_owned()),
            ("--on-end", |o| o.on_end = Some("https://x/".to_owned())),
            ("--on-drain", |o| o.on_drain = Some("/drain".to_owned())),
            ("--worker-key-file", |_| {}),
            ("--ca-file", |o| o.ca_file = Some("/nowhere/ca".into())),
        ];
        for (option, spoil) in cases {
            let mut options = options();
            spoil(&mut options);
            let stop = options.settings().unwrap_err();
            assert_eq!(stop.code, 64);
            assert!(stop.text.starts_with(option), "{}", stop.text);
            assert_eq!(stop.text.lines().count(), 1);
        }
    }
}
