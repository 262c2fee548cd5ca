//! Starts the local node for `pontoon init`, with systemd or as a child process, and waits until it is ready.

use super::files::{self, Owner};
use super::options::SYSTEM_DIRECTORY;
use super::unit;
use crate::args::ApiArgs;
use crate::client;
use crate::exit::{Code, CommandError};
use crate::local;
use crate::reply::{CommandResult, into_reply};
use pontoon_net::clock;
use pontoon_net::text::shell_word;
use pontoon_proto::admin as pb;
use pontoon_schema::node_config::Raw;
use rustix::process::{Pid, Signal, geteuid, kill_process};
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Until then systemd may restart a node whose first attempt has failed.
const UNIT_CHECK_AFTER: Duration = Duration::from_secs(10);

/// The program that has started a running node, and can restart it.
#[derive(Clone, Copy)]
pub(super) enum Manager {
    Systemd,
    Init,
}

/// Runs a node, with systemd or as a child process.
pub(super) struct Service {
    config: PathBuf,
    /// The log of a node that systemd has not started.
    pub(super) log: PathBuf,
    /// The unit's user, if the unit is installed and applies to this directory.
    owner: Option<Owner>,
    has_privileged_port: bool,
}

/// A node that is killed when this is dropped.
pub(super) struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // All acknowledged writes are on disk, so killing it is safe. These calls fail only if it has already exited.
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Service {
    /// The service of the node with this configuration in `directory`.
    pub(super) fn new(directory: &Path, config: &Raw) -> Result<Self, CommandError> {
        let is_system = directory == Path::new(SYSTEM_DIRECTORY);
        let listeners = config.listen.all().map(|(_, address)| address);
        let mut listeners = listeners.into_iter().chain(config.dns_service.listen);
        let owner = (is_system && unit::is_installed())
            .then(unit_user)
            .transpose()?;
        Ok(Self {
            has_privileged_port: listeners.any(|address| address.port() < 1024),
            config: directory.join("node.toml"),
            log: config.data_dir.join("node.log"),
            owner,
        })
    }

    pub(super) fn owner(&self) -> Option<Owner> {
        self.owner
    }

    fn uses_systemd(&self) -> bool {
        self.owner.is_some() && unit::has_systemd()
    }

    /// The shell command that starts the node.
    pub(super) fn start_command(&self) -> String {
        if self.uses_systemd() {
            "systemctl enable --now pontoon".to_owned()
        } else {
            format!(
                "pontoon node --config {}",
                shell_word(&self.config.to_string_lossy())
            )
        }
    }

    /// Runs the node so that it bootstraps its cluster and accepts the token with this SHA-256.
    pub(super) async fn first_run(
        &self,
        api: &ApiArgs,
        token_hash: &str,
        has_acme: bool,
    ) -> Result<Running, CommandError> {
        let token = format!("cluster.admin_token_sha256=\"{token_hash}\"");
        let flags = [
            "--exit-with-stdin",
            "--set",
            "cluster.bootstrap=true",
            "--set",
            &token,
        ];
        // This run is killed, and an order that it had begun would delay the next one.
        let no_orders: &[&str] = if has_acme {
            &["--set", "acme.hosts=[]"]
        } else {
            &[]
        };
        let mut running = Running(self.spawn(&[&flags[..], no_orders].concat(), Stdio::piped())?);
        self.wait_until_ready(api, Some(&mut running.0)).await?;
        Ok(running)
    }

    /// Starts the node if `--start` was given. Returns a line about it, or about how to start it.
    pub(super) async fn start_if(&self, start: bool, api: &ApiArgs) -> CommandResult {
        if start {
            self.start(api).await
        } else {
            Ok(format!("Start the node with: {}\n", self.start_command()))
        }
    }

    /// Starts the node so that it outlives this process.
    async fn start(&self, api: &ApiArgs) -> CommandResult {
        if self.uses_systemd() {
            let status = Command::new("systemctl")
                .args(["enable", "--now", "pontoon"])
                .status();
            if !status.is_ok_and(|status| status.success()) {
                let text = "`systemctl enable --now pontoon` failed: fix the cause, and run that command again";
                return Err(CommandError::new(Code::Other, text));
            }
            return self.await_unit(api).await;
        }
        self.start_child(api).await
    }

    async fn await_unit(&self, api: &ApiArgs) -> CommandResult {
        self.wait_until_ready(api, None).await?;
        Ok("The node is ready. Its log: journalctl -u pontoon\n".to_owned())
    }

    async fn start_child(&self, api: &ApiArgs) -> CommandResult {
        let mut child = self.spawn(&[], Stdio::null())?;
        self.wait_until_ready(api, Some(&mut child)).await?;
        Ok(format!(
            "The node is ready, as process {}. Its log is {}. It does not start at boot; its command is: {}\n",
            child.id(),
            self.log.display(),
            self.start_command()
        ))
    }

    /// The manager of the running node. `None` if it was started in another way, possibly with flags or by a supervisor.
    pub(super) async fn manager(&self) -> Option<Manager> {
        if self.uses_systemd() && unit::is_active() {
            return Some(Manager::Systemd);
        }
        let pid = self.running_pid().await?;
        let stderr = fs::read_link(format!("/proc/{}/fd/2", pid.as_raw_nonzero())).ok()?;
        let uid = local::connect(&self.config)
            .await
            .ok()?
            .peer_cred()
            .ok()?
            .uid();
        let own = self.owner.map_or(geteuid().as_raw(), |owner| owner.uid);
        (uid == own && stderr == self.log.canonicalize().ok()?).then_some(Manager::Init)
    }

    async fn running_pid(&self) -> Option<Pid> {
        let socket = local::connect(&self.config).await.ok()?;
        Pid::from_raw(socket.peer_cred().ok()?.pid()?)
    }

    /// Drains the node if it runs, and starts it again. Returns a line about it.
    pub(super) async fn restart(&self, manager: Manager, api: &ApiArgs) -> CommandResult {
        if let Manager::Systemd = manager {
            unit::control("restart")?;
            return self.await_unit(api).await;
        }
        if let Some(pid) = self.running_pid().await {
            // It may have exited already.
            kill_process(pid, Signal::TERM).ok();
            // Unlike a signal, this link also fails for a zombie.
            let program = format!("/proc/{}/exe", pid.as_raw_nonzero());
            // The node exits by its own drain deadline.
            while fs::read_link(&program).is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        self.start_child(api).await
    }

    /// Runs `pontoon node --check` with these further flags, and returns its warnings.
    pub(super) fn check(&self, config: &Path, flags: &[&str]) -> Result<String, String> {
        let output = self
            .command(config)
            .and_then(|mut command| command.arg("--check").args(flags).output());
        let output = output.map_err(|error| error.to_string())?;
        let stderr = String::from_utf8_lossy(&output.stderr)
            .trim()
            .replace("pontoon: ", "");
        if output.status.success() {
            Ok(stderr)
        } else {
            Err(stderr)
        }
    }

    fn spawn(&self, flags: &[&str], stdin: Stdio) -> Result<Child, CommandError> {
        let path = &self.log;
        let log = fs::File::options()
            .append(true)
            .open(path)
            .map_err(files::failed(path))?;
        let child = self.command(&self.config).and_then(|mut command| {
            command
                .args(flags)
                .stdin(stdin)
                .stdout(Stdio::null())
                .stderr(log);
            // Ctrl-C in this terminal must not reach it.
            command.process_group(0).spawn()
        });
        child.map_err(|error| {
            CommandError::new(Code::Other, format!("cannot start the node: {error}"))
        })
    }

    /// `pontoon node --config FILE`, as the node's user.
    fn command(&self, config: &Path) -> std::io::Result<Command> {
        let own = std::env::current_exe()?;
        // The unit's user can't run a private download, or enter root's home, where cargo installs.
        let is_hidden = self.owner.is_some() && !unit::is_public(&own);
        let program = unit::binary().filter(|_| is_hidden).unwrap_or(&own);
        let mut command = Command::new(program);
        match self.owner {
            // As `AmbientCapabilities` of the unit.
            Some(Owner { uid, gid }) if self.has_privileged_port => {
                command = Command::new("setpriv");
                command.args([format!("--reuid={uid}"), format!("--regid={gid}")]);
                command.args([
                    "--clear-groups",
                    "--inh-caps=+net_bind_service",
                    "--ambient-caps=+net_bind_service",
                ]);
                command.arg(program);
            }
            Some(Owner { uid, gid }) => _ = command.uid(uid).gid(gid),
            None => {}
        }
        command
            .args(["node", "--config"])
            .arg(config)
            .current_dir("/");
        Ok(command)
    }

    async fn wait_until_ready(
        &self,
        api: &ApiArgs,
        mut child: Option<&mut Child>,
    ) -> Result<(), CommandError> {
        let began = clock::now();
        loop {
            let Err(failure) = check_ready(api).await else {
                return Ok(());
            };
            let has_exited = child
                .as_mut()
                .is_some_and(|child| !matches!(child.try_wait(), Ok(None)));
            if child.is_none() && began.elapsed() >= UNIT_CHECK_AFTER && !unit::is_active() {
                let text = "the node has exited: see `journalctl -u pontoon`";
                return Err(CommandError::new(Code::Other, text));
            }
            if has_exited || began.elapsed() >= READY_TIMEOUT {
                let log = fs::read_to_string(&self.log).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                let text = match (child, has_exited) {
                    (_, true) => format!(
                        "the node has exited: {}",
                        last.trim_start_matches("pontoon: ")
                    ),
                    (Some(child), _) => format!(
                        "the node is not ready after {READY_TIMEOUT:?}: {failure}; its last log line: {last}; its process is {}",
                        child.id()
                    ),
                    (None, _) => format!(
                        "the node is not ready after {READY_TIMEOUT:?}: {failure}; see `journalctl -u pontoon`"
                    ),
                };
                return Err(CommandError::new(Code::Other, text));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Succeeds if the node accepts the admin key, is ready for calls, and has reached its newest stored format.
async fn check_ready(api: &ApiArgs) -> Result<(), CommandError> {
    let mut client = client::connect(api).await?;
    let nodes = into_reply(api, client.list_nodes(pb::ListNodesRequest {}).await)?.nodes;
    let cluster = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?;
    if nodes
        .iter()
        .any(|node| node.ready && node.name == cluster.answered_by)
        && (cluster.format >= cluster.format_supported || cluster.upgrade_waits)
    {
        Ok(())
    } else {
        Err(CommandError::new(Code::NotNow, "it is still starting"))
    }
}

/// The user that the systemd unit names.
fn unit_user() -> Result<Owner, CommandError> {
    let id = |flag| {
        let output = Command::new("id").args([flag, "pontoon"]).output().ok()?;
        String::from_utf8(output.stdout).ok()?.trim().parse().ok()
    };
    let owner = id("-u").zip(id("-g")).map(|(uid, gid)| Owner { uid, gid });
    owner.ok_or_else(|| {
        let text = "pontoon.service is installed, but its user is missing: create it with `useradd --system --user-group pontoon`";
        CommandError::new(Code::Usage, text)
    })
}
