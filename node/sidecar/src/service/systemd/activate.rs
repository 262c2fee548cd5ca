//! Replaces the files of a sidecar's service and restarts it. If it doesn't stay up, this restores the previous one (K-OPS-3).

use super::user::User;
use super::{NEEDRESTART, Plan, Service, Stop, failed, run, say};
use crate::worker::first_start::{Failure, REPORT};
use pontoon_net::host::atomic_file;
use std::fs;
use std::net::{TcpStream, ToSocketAddrs as _};
use std::os::unix::fs::chown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// For how many polls a service must stay active.
const POLLS: u32 = 4;

/// The same if it runs the worker. Another process may have the worker's port, so an open port alone proves nothing.
const POLLS_WITH_WORKER: u32 = 12;

/// The same while that port is closed. A Python server imports for some seconds before it checks its arguments.
const POLLS_MAX: u32 = 60;

/// The texts of a service's unit and of its environment file.
pub(super) struct ServiceFiles {
    pub(super) unit: String,
    /// The unit that delays a shutdown; `None` leaves it as it is.
    pub(super) guard: Option<String>,
    pub(super) environment: Vec<u8>,
}

impl Service {
    pub(super) fn installed_texts(&self) -> Option<ServiceFiles> {
        Some(ServiceFiles {
            unit: fs::read_to_string(&self.unit).ok()?,
            guard: fs::read_to_string(self.guard_file()).ok(),
            environment: fs::read(self.directory.join("environment")).ok()?,
        })
    }

    /// Starts the service with these texts and the binary `staged`.
    pub(super) fn activate(
        &self,
        texts: &ServiceFiles,
        staged: &Path,
        plan: &Plan,
        user: &User,
    ) -> Result<(), Stop> {
        let [old, report] = ["pontoon.old", REPORT].map(|name| self.directory.join(name));
        let _or_absent = fs::remove_file(&old);
        let previous = self.installed_texts();
        if previous.is_some() {
            // If the old binary is missing, the new one takes its place.
            let source = Some(self.binary())
                .filter(|binary| binary.exists())
                .unwrap_or_else(|| staged.to_owned());
            fs::copy(source, &old).map_err(failed(&old))?;
        }
        let [was_active, was_enabled] =
            ["is-active", "is-enabled"].map(|verb| self.systemctl(verb).is_ok());
        let start = || {
            self.replace(texts, staged)?;
            self.systemctl("enable")?;
            // The old worker must not write the report.
            let _or_stopped = self.systemctl("stop");
            write(&report, "", 0o600)?;
            chown(&report, Some(user.uid), Some(user.gid)).map_err(failed(&report))?;
            self.systemctl("restart")?;
            self.watch(&report, plan, user)
        };
        let result = start();
        let _or_absent = fs::remove_file(&report);
        let Err(failure) = result else {
            let _or_absent = fs::remove_file(&old);
            return Ok(());
        };
        let undone = match previous {
            Some(previous) => self
                .replace(&previous, &old)
                .and_then(|()| self.systemctl(if was_enabled { "enable" } else { "disable" }))
                .and_then(|_| self.systemctl(if was_active { "restart" } else { "stop" }))
                .map(|_| "The previous service is restored.".to_owned()),
            None => self
                .remove()
                .map(|()| "No service is installed.".to_owned()),
        };
        Err(Stop {
            text: format!(
                "{}\n{}",
                failure.text,
                undone.unwrap_or_else(|error| error.text)
            ),
            ..failure
        })
    }

    fn replace(&self, texts: &ServiceFiles, binary: &Path) -> Result<(), Stop> {
        write(
            &self.directory.join("environment"),
            &texts.environment,
            0o600,
        )?;
        fs::rename(binary, self.binary()).map_err(failed(&self.binary()))?;
        write(&self.unit, &texts.unit, 0o644)?;
        fs::create_dir_all(NEEDRESTART).map_err(failed(Path::new(NEEDRESTART)))?;
        let exclusion = format!(
            "$nrconf{{override_rc}}{{qr(^(drain-)?\\Q{}.service\\E$)}} = 0;\n",
            self.name
        );
        write(&self.needrestart_file(), exclusion, 0o644)?;
        if !texts.unit.contains(&self.guard()) {
            self.remove_guard();
        } else if let Some(guard) = &texts.guard {
            write(&self.guard_file(), guard, 0o644)?;
        }
        run("systemctl", &["daemon-reload"]).map(drop)
    }

    /// Fails if the sidecar or its worker exits within the first seconds.
    fn watch(&self, report: &Path, plan: &Plan, user: &User) -> Result<(), Stop> {
        let has_worker = !plan.options.command.is_empty();
        let polls = if has_worker { POLLS_WITH_WORKER } else { POLLS };
        let failure = |text| Err(Stop { code: 70, text });
        for poll in 1..=POLLS_MAX {
            std::thread::sleep(POLL_INTERVAL);
            let is_active = self.systemctl("is-active").is_ok();
            match Failure::read(report) {
                Some(Failure::PortTaken(text)) => return failure(text),
                Some(Failure::Exited(text)) => {
                    return failure(format!(
                        "{}\nIt ran as {} in {}: {}.",
                        text.replace(|c: char| c.is_control() && c != '\n', " "),
                        user.name,
                        plan.directory.display(),
                        user.advice()
                    ));
                }
                None => {}
            }
            if !is_active {
                return failure(format!(
                    "the service has exited: see `journalctl -u {}`",
                    self.name
                ));
            }
            if poll >= polls && (!has_worker || is_listening(&plan.options.worker)) {
                return Ok(());
            }
        }
        say("The worker is still starting. It is attached once it listens.");
        Ok(())
    }
}

pub(super) fn is_listening(worker: &str) -> bool {
    if let Some(path) = worker.strip_prefix("unix:") {
        return UnixStream::connect(path).is_ok();
    }
    let addresses = worker
        .trim_start_matches("https://")
        .trim_end_matches('/')
        .to_socket_addrs();
    addresses
        .into_iter()
        .flatten()
        .any(|address| TcpStream::connect_timeout(&address, POLL_INTERVAL).is_ok())
}

/// Replaces a file atomically. It never has wider permissions than `mode`.
fn write(path: &Path, text: impl AsRef<[u8]>, mode: u32) -> Result<(), Stop> {
    let staged = path.with_extension("new");
    let options = atomic_file::Options::with_mode(mode);
    atomic_file::write(path, &staged, text.as_ref(), options).map_err(failed(path))
}
