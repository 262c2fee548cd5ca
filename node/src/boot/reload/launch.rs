//! Starts a successor, and takes it through the steps of a handover.

use super::{Lineage, release_number};
use crate::boot::listeners::Sockets;
use pontoon_net::channel::Channel;
use pontoon_net::platform;
use pontoon_proto::reload::{self as pb, Reply, progress::Step, reply::Result as Outcome};
use prost::Message;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::Duration;
use tokio::time::timeout;

const FLAG: &str = "--successor";

/// How long a successor may take for its check, while the old process still serves.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The exit code for wrong arguments.
const USAGE: i32 = 64;

const TOO_OLD: &str = "the installed binary can't take over a node, because it is older than 0.9.0. Don't restart the node with it, because it \
                       can't read this cluster's data: install the newer release again.";

/// A process that is to replace this one. Dropping it before [`Self::commit`] kills it.
pub(super) struct Successor {
    child: Option<Child>,
    /// It is used on more than one runtime.
    socket: OwnedFd,
    pub(super) checked: pb::Checked,
}

impl Drop for Successor {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Successor {
    /// Starts the installed binary, or for a fallback this process's own, and waits for its check.
    pub(super) async fn check(
        lineage: &Lineage,
        sockets: &Sockets,
        is_fallback: bool,
    ) -> Result<Self, Reply> {
        let program = if is_fallback {
            platform::own_executable()
        } else {
            lineage.binary.path.clone()
        };
        let cannot_start = |error: io::Error| match error.kind() {
            io::ErrorKind::Unsupported => Reply::new(Outcome::NeedsRestart, "a reload needs Linux"),
            _ => Reply::new(
                Outcome::Failed,
                format!("cannot start {}: {error}", program.display()),
            ),
        };
        let (socket, stdin) = platform::packet_pair().map_err(cannot_start)?;
        let child = Command::new(&program)
            .arg0(std::env::args_os().next().unwrap_or_default())
            .args(std::env::args_os().skip(1).filter(|word| word != FLAG))
            .arg(FLAG)
            .stdin(stdin)
            .spawn()
            .map_err(cannot_start)?;
        let mut successor = Self {
            child: Some(child),
            socket,
            checked: pb::Checked::default(),
        };
        let (listeners, copies) = sockets.offer().map_err(cannot_start)?;
        let offer = pb::Offer {
            release: release_number(),
            binary: lineage.binary.path.as_os_str().as_bytes().to_vec().into(),
            settings: Some(lineage.settings.clone()),
            is_fallback,
            listeners,
        };
        let descriptors = Vec::from_iter(
            std::iter::once(lineage.parent.socket()).chain(copies.iter().map(AsFd::as_fd)),
        );
        if let Step::Checked(checked) = successor
            .exchange(&offer, &descriptors, CHECK_TIMEOUT)
            .await?
        {
            successor.checked = checked;
        }
        Ok(successor)
    }

    /// Sends the snapshot, and waits until the successor can serve.
    pub(super) async fn start(
        &mut self,
        snapshot: &pb::Snapshot,
        channels: &[OwnedFd],
        within: Duration,
    ) -> Result<(), Reply> {
        self.exchange(
            snapshot,
            &Vec::from_iter(channels.iter().map(AsFd::as_fd)),
            within,
        )
        .await
        .map(drop)
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    /// Makes the successor the active process. Returns its handle, and a future that waits until it admits clients.
    pub(super) async fn commit(
        mut self,
        is_stopping: bool,
    ) -> (Option<Child>, impl Future<Output = bool>) {
        let channel = self.channel().ok();
        if let Some(channel) = &channel {
            let _or_exited = channel.send(&pb::Commit { is_stopping }, &[]).await;
        }
        let serves = async move {
            match channel {
                Some(channel) => matches!(channel.receive::<pb::Progress>().await, Ok(Some(_))),
                None => false,
            }
        };
        (self.child.take(), serves)
    }

    fn channel(&self) -> io::Result<Channel> {
        Channel::new(self.socket.try_clone()?)
    }

    /// Sends a message, and returns the next step. After an error the successor has exited.
    async fn exchange(
        &mut self,
        message: &impl Message,
        descriptors: &[BorrowedFd<'_>],
        within: Duration,
    ) -> Result<Step, Reply> {
        let step = async {
            let channel = self.channel().ok()?;
            channel.send(message, descriptors).await.ok()?;
            channel.receive::<pb::Progress>().await.ok()??.0.step
        };
        let failure = match timeout(within, step).await {
            Ok(Some(Step::Failed(reply))) => reply,
            Ok(Some(step)) => return Ok(step),
            Ok(None) => match self.kill() {
                Some(status) if status.code() == Some(USAGE) => {
                    Reply::new(Outcome::Failed, TOO_OLD)
                }
                Some(status) => Reply::new(
                    Outcome::Failed,
                    format!(
                        "the new process has ended ({status}); the node's log may have the cause"
                    ),
                ),
                None => Reply::new(Outcome::Failed, "the new process has ended"),
            },
            Err(_) => Reply::new(
                Outcome::Failed,
                format!("the new process has not responded within {within:?}"),
            ),
        };
        self.kill();
        Err(failure)
    }

    /// Returns once the process has exited, and so has released the data directory and its ports.
    fn kill(&mut self) -> Option<std::process::ExitStatus> {
        let mut child = self.child.take()?;
        let _or_exited = child.kill();
        child.wait().ok()
    }
}
