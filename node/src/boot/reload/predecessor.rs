//! A successor's end of the handover.

use super::parent::{self, ParentLink};
use super::{are_consecutive, release_number};
use crate::boot::binary::Binary;
use crate::boot::error::Error;
use crate::boot::facts;
use crate::boot::listeners::Sockets;
use crate::boot::parts::{Parts, Servers};
use crate::boot::stops::Stops;
use pontoon_net::channel::Channel;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use pontoon_proto::reload::{self as pb, Reply, progress::Step, reply::Result as Outcome};
use pontoon_tunnel::WorkerRef;
use prost::Message;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a successor may take from the snapshot until it is ready. The fallback then serves within the default grace period of 9 s.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(7);

/// How long calls wait for the sidecars that were attached only here. Without them, a call could find no model, or fail a probe.
const SIDECARS_TIMEOUT: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The process that this one replaces.
pub(in crate::boot) struct Predecessor {
    channel: Channel,
    pub(in crate::boot) offer: pb::Offer,
    pub(in crate::boot) sockets: Sockets,
}

/// The state that it has passed on.
pub(in crate::boot) struct Inheritance {
    pub(in crate::boot) snapshot: pb::Snapshot,
    pub(in crate::boot) channels: Vec<OwnedFd>,
    received_at: Instant,
}

fn broken(error: io::Error) -> Error {
    Error::Start(format!("cannot take over from the old process: {error}"))
}

async fn receive<M: Message + Default>(channel: &Channel) -> Result<(M, Vec<OwnedFd>), Error> {
    channel
        .receive()
        .await
        .and_then(|message| message.ok_or(io::ErrorKind::UnexpectedEof.into()))
        .map_err(broken)
}

impl Predecessor {
    /// Reads the offer on standard input. From then on, this process exits with the parent.
    pub(in crate::boot) async fn connect() -> Result<(Self, ParentLink), Error> {
        let channel = io::stdin()
            .as_fd()
            .try_clone_to_owned()
            .and_then(Channel::new)
            .map_err(broken)?;
        let (offer, descriptors) = receive::<pb::Offer>(&channel).await?;
        let mut descriptors = descriptors.into_iter();
        let parent = descriptors
            .next()
            .ok_or(io::ErrorKind::InvalidData.into())
            .and_then(ParentLink::inherit)
            .map_err(broken)?;
        if offer.is_fallback {
            parent::restore_name();
        }
        let sockets = Sockets::new(&offer.listeners, descriptors);
        Ok((
            Self {
                channel,
                offer,
                sockets,
            },
            parent,
        ))
    }

    pub(in crate::boot) fn binary(&self) -> Binary {
        Binary::at(OsStr::from_bytes(&self.offer.binary).into())
    }

    /// Fails unless the two releases understand each other.
    pub(in crate::boot) fn check_release(&self) -> Result<(), Error> {
        if are_consecutive(self.offer.release, release_number()) {
            return Ok(());
        }
        Err(Error::NeedsRestart(format!(
            "a reload works only between consecutive releases, and not from 0.{} to {}",
            self.offer.release,
            env!("CARGO_PKG_VERSION")
        )))
    }

    async fn report(&self, step: Step) -> Result<(), Error> {
        self.channel
            .send(&pb::Progress::from(step), &[])
            .await
            .map_err(broken)
    }

    /// Reports why this process exits.
    pub(in crate::boot) async fn fail(&self, error: &Error) {
        let outcome = match error {
            Error::Config(_) => Outcome::Invalid,
            Error::NeedsRestart(_) => Outcome::NeedsRestart,
            Error::Start(_) | Error::Removed(_) | Error::Storage(_) => Outcome::Failed,
        };
        let _or_committed = self
            .report(Step::Failed(Reply::new(outcome, error.to_string())))
            .await;
    }

    /// Reports that the check has passed, and waits until the data directory is free.
    pub(in crate::boot) async fn await_release(
        &self,
        warnings: Vec<String>,
    ) -> Result<Inheritance, Error> {
        let unused = self.sockets.names();
        // The Unix sockets are taken later.
        self.sockets.retain(|name| name.ends_with(".sock"));
        let unused = unused
            .into_iter()
            .filter(|name| !self.sockets.names().contains(name))
            .collect();
        self.report(Step::Checked(pb::Checked {
            release: release_number(),
            build: crate::version::text().to_owned(),
            unused,
            warnings,
        }))
        .await?;
        let (snapshot, channels) = receive(&self.channel).await?;
        Ok(Inheritance {
            snapshot,
            channels,
            received_at: clock::now(),
        })
    }

    /// Waits until this process is ready, becomes the active one, and admits clients.
    pub(in crate::boot) async fn take_over(
        &self,
        parts: &Parts,
        servers: &Servers,
        inheritance: Inheritance,
        stops: &mut Stops,
    ) -> Result<(), Error> {
        let Inheritance {
            snapshot,
            received_at,
            ..
        } = inheritance;
        let is_ready = facts::ready(parts, parts.drain.stages().listener());
        while !(is_ready() && parts.dns.as_ref().is_none_or(pontoon_dns::Server::has_view)) {
            if received_at.elapsed() >= START_TIMEOUT {
                // The old process would serve in this state too.
                if self.offer.is_fallback {
                    break;
                }
                return Err(Error::Start(format!(
                    "the new process was not ready within {START_TIMEOUT:?}: {}",
                    facts::why_not_ready(parts)
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.report(Step::Ready(true)).await?;
        if receive::<pb::Commit>(&self.channel).await?.0.is_stopping {
            stops.inherit();
        }
        parts.is_active.cancel();
        parts.reloading.store(false, Ordering::Release);
        parts.retired.start(&parts.port, &parts.activity);

        // They may use the client port, so it accepts connections by now.
        let mut missing = Vec::from_iter(
            snapshot
                .workers
                .iter()
                .filter_map(|id| WorkerId::from_slice(id)),
        );
        let committed_at = clock::now();
        loop {
            let directories = parts.cluster.local_directories();
            // The replica may still show the old process's control streams, so only the port knows which are open here.
            missing.retain(|&worker| {
                directories.iter().any(|directory| {
                    let region = directory.region();
                    let is_back = !directory.is_unreachable(worker)
                        && parts.port.can_reach(WorkerRef { region, worker });
                    directory.worker(worker).is_some() && !is_back
                })
            });
            if missing.is_empty() || committed_at.elapsed() >= SIDECARS_TIMEOUT {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        let paused = received_at.elapsed() + Duration::from_millis(snapshot.age_ms);
        tracing::info!(
            paused_ms = paused.as_millis() as u64,
            missing_sidecars = missing.len(),
            "reload: this process serves now"
        );
        // The old process forwards its waiting requests when it reads this.
        let ((), _or_exited) = tokio::join!(biased; servers.active.cx.reload.admit(snapshot.waiting), self.report(Step::Ready(true)));
        Ok(())
    }
}
