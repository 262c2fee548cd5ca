//! The first process of a node after a reload. A supervisor knows only this one, so it forwards signals to the active process, and
//! exits with that one's status.
//!
//! All later processes share one socket to it. They write the id of each new active process to it, and exit when it closes.

use crate::boot::stops::{self, Stops};
use nix::sys::signal::{SigSet, Signal as Masked};
use pontoon_net::{channel, platform};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

/// The signals that must not arrive while the parent has no handlers.
fn handled_signals() -> SigSet {
    SigSet::from_iter([Masked::SIGTERM, Masked::SIGINT, Masked::SIGHUP])
}

/// A process's socket to the parent.
pub(in crate::boot) struct ParentLink {
    shared: UnixStream,
    /// The other end, in the first process.
    parents_end: Option<UnixStream>,
}

impl ParentLink {
    pub(in crate::boot) fn of_first_process() -> io::Result<Self> {
        let (shared, parents_end) = UnixStream::pair()?;
        Ok(Self {
            shared,
            parents_end: Some(parents_end),
        })
    }

    /// Makes this process exit with the parent.
    pub(super) fn inherit(socket: OwnedFd) -> io::Result<Self> {
        let shared = UnixStream::from(socket);
        let mut watched = shared.try_clone()?;
        std::thread::Builder::new()
            .name("parent".to_owned())
            .spawn(move || {
                // The parent writes nothing.
                let _closed = watched.read_exact(&mut [0]);
                std::process::exit(1);
            })?;
        Ok(Self {
            shared,
            parents_end: None,
        })
    }

    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.shared.as_fd()
    }

    /// Tells the parent which process is active.
    pub(super) fn announce(&self, pid: u32) -> io::Result<()> {
        (&self.shared).write_all(&pid.to_be_bytes())
    }

    pub(super) fn is_first_process(&self) -> bool {
        self.parents_end.is_some()
    }

    /// The parent's role, which only the first process has.
    pub(super) fn into_parent(self, stops: Stops) -> Option<Parent> {
        Some(Parent {
            socket: self.parents_end?,
            stops,
            requested: 0,
            active: None,
        })
    }
}

pub(super) struct Parent {
    socket: UnixStream,
    stops: Stops,
    /// The number of stops so far.
    requested: u32,
    active: Option<Pid>,
}

impl Parent {
    /// Runs until the active process has exited, and returns its exit code, as a shell would.
    pub(super) async fn run(&mut self) -> io::Result<u8> {
        let mut exits = signal(SignalKind::child())?;
        let mut hangups = signal(SignalKind::hangup())?;
        handled_signals().thread_unblock()?;
        let socket = channel::stream(self.socket.try_clone()?.into())?;
        let mut is_open = true;
        loop {
            // A process names its successor before it exits, so the socket is read after each exit is seen.
            let exited = wait(WaitOptions::NOHANG).ok().flatten();
            self.read_announcements();
            match exited {
                Some((pid, status)) if Some(pid) == self.active => {
                    if let Some(signal) = status.terminating_signal() {
                        pontoon_net::log::print(format_args!(
                            "pontoon: the node's active process {} was killed by signal {signal}",
                            pid.as_raw_nonzero()
                        ));
                    }
                    return Ok(status
                        .exit_status()
                        .or_else(|| Some(128 + status.terminating_signal()?))
                        .unwrap_or(1) as u8);
                }
                Some(_) => continue,
                None => {}
            }
            tokio::select! {
                _ = exits.recv() => {}
                _ = hangups.recv() => self.forward(Signal::HUP),
                () = self.stops.next() => {
                    self.requested += 1;
                    self.forward(stops::FORWARDED);
                }
                ready = socket.ready(tokio::io::Interest::READABLE), if is_open => {
                    is_open = !ready?.is_read_closed();
                    // This clears the readiness, and the next turn reads.
                    let _always = socket.try_io(tokio::io::Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
                }
            }
        }
    }

    fn read_announcements(&mut self) {
        let mut pid = [0; 4];
        while self.socket.read_exact(&mut pid).is_ok() {
            self.active = Pid::from_raw(i32::from_be_bytes(pid));
            if self.requested > 0 {
                self.forward(stops::FORWARDED);
            }
        }
    }

    fn forward(&self, signal: Signal) {
        let _or_exited = self.active.map(|pid| kill_process(pid, signal));
    }

    /// Executes this binary again with nothing but this role, which frees the node's memory. Returns if the node is stopping, or on an error.
    pub(super) async fn shrink(&mut self, exit_with_stdin: bool) -> io::Result<()> {
        pontoon_net::log::flush();
        handled_signals().thread_block()?;
        // Another thread may have handled a signal, which the runtime sees only in its next turn.
        if timeout(Duration::from_millis(1), self.stops.next())
            .await
            .is_ok()
        {
            self.requested += 1;
            self.forward(stops::FORWARDED);
        }
        let Some(active) = self.active.filter(|_| self.requested == 0) else {
            return Ok(());
        };
        let mut command = Command::new(platform::own_executable());
        command
            .arg0(std::env::args_os().next().unwrap_or_default())
            .args(["node-parent", &active.as_raw_nonzero().to_string()]);
        command.args(exit_with_stdin.then_some("--exit-with-stdin"));
        Err(command
            .stdout(OwnedFd::from(self.socket.try_clone()?))
            .exec())
    }
}

/// `pontoon node-parent`: continues as the parent of process `active`. Its standard output is the socket.
///
/// # Errors
/// If it can't handle signals.
pub async fn resume(active: i32, exit_with_stdin: bool) -> io::Result<u8> {
    restore_name();
    if exit_with_stdin {
        pontoon_net::shutdown::exit_with_stdin();
    }
    let socket = io::stdout().as_fd().try_clone_to_owned()?.into();
    Parent {
        socket,
        stops: Stops::new(false)?,
        requested: 0,
        active: Pid::from_raw(active),
    }
    .run()
    .await
}

/// Linux names a process after the path that it was executed by, which is `exe` for its own binary.
pub(super) fn restore_name() {
    let _or_keeps_it = std::fs::write("/proc/self/comm", "pontoon");
}
