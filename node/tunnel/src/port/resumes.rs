//! A registry of this node's resumable tunnels by their secrets. A sidecar whose link has broken presents the secret on a new
//! link, which is then handed to its tunnel (K-CON-8).
//!
//! A secret has the form of a ticket, so its CONNECT is relayed like any other. Unlike a ticket it works any number of times, and
//! ends with its tunnel. A resume needs no control stream and no quorum.

use super::nodes::Nodes;
use crate::tunnel::Overrides;
use crate::tunnel::Transport;
use parking_lot::Mutex;
use pontoon_net::link::{self, Handle, Link};
use pontoon_net::{random, tasks};
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::{NodeBoot, NodeId};
use pontoon_proto::link::{Frame, Violation};
use pontoon_proto::ticket::Ticket;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long a new link may take to send its first frame.
const RESUME_TIMEOUT: Duration = Duration::from_secs(10);

/// The resumable tunnels of this node. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Resumes(Arc<Mutex<BTreeMap<[u8; 16], Entry>>>);

struct Entry {
    handle: Handle,
    /// The node that relays the current link.
    relay: Option<NodeId>,
    /// Set while the first link is being dialed.
    first: Option<oneshot::Sender<ConnectInfo>>,
}

/// The properties that a CONNECT reports.
pub(crate) struct ConnectInfo {
    pub protocol: Option<WorkerProtocol>,
    pub overrides: Overrides,
    pub relay: Option<NodeId>,
}

/// The node's end of a tunnel that has no link yet.
pub(crate) struct Resumable {
    pub stream: link::Stream,
    pub(crate) driver: link::Driver,
    pub secret: Secret,
}

/// The secret of one tunnel. Dropping it revokes it.
pub(crate) struct Secret {
    pub(crate) ticket: Ticket,
    resumes: Resumes,
}

impl Secret {
    /// The node that relays the tunnel's current link.
    pub(crate) fn relay(&self) -> Option<NodeId> {
        self.resumes.0.lock().get(&self.ticket.nonce)?.relay
    }

    /// Records the relay of the first link.
    pub(crate) fn set_relay(&self, relay: Option<NodeId>) {
        self.resumes.set_relay(&self.ticket, relay);
    }

    /// Resolves if a resume arrives before the first link. A sidecar that gets no response to its CONNECT can't know whether
    /// the ticket was used, and resumes in either case.
    pub(crate) fn early_resume(&self) -> oneshot::Receiver<ConnectInfo> {
        let (sender, receiver) = oneshot::channel();
        if let Some(entry) = self.resumes.0.lock().get_mut(&self.ticket.nonce) {
            entry.first = Some(sender);
        }
        receiver
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.resumes.0.lock().remove(&self.ticket.nonce);
    }
}

impl Resumes {
    /// Registers a tunnel before it is ordered, so that no resume can arrive too early.
    pub(super) fn register(&self, issuer: NodeBoot) -> Resumable {
        let (stream, driver) = link::tunnel(link::Side::Node);
        let nonce = random::bytes();
        let handle = driver.handle().clone();
        self.0.lock().insert(
            nonce,
            Entry {
                handle,
                relay: None,
                first: None,
            },
        );
        let secret = Secret {
            ticket: Ticket { issuer, nonce },
            resumes: self.clone(),
        };
        Resumable {
            stream,
            driver,
            secret,
        }
    }

    /// The receiver for the stream of a CONNECT, if its ticket is the secret of a tunnel.
    pub(super) fn present(&self, secret: Ticket) -> Option<oneshot::Sender<Transport>> {
        let handle = self.0.lock().get(&secret.nonce)?.handle.clone();
        let (sender, transport) = oneshot::channel::<Transport>();
        let resumes = self.clone();
        tasks::spawn(tasks::Kind::Worker, "resume", async move {
            let Ok(Transport {
                stream,
                protocol,
                overrides,
                relay,
                ..
            }) = transport.await
            else {
                return;
            };
            match resume(&handle, stream).await {
                Ok(()) => {
                    if let Some(first) = resumes.set_relay(&secret, relay) {
                        let _or_cancelled = first.send(ConnectInfo {
                            protocol,
                            overrides,
                            relay,
                        });
                    }
                }
                // A sidecar dials several addresses concurrently, and closes all but one.
                Err(error) if error.kind() != io::ErrorKind::InvalidData => {}
                Err(error) => tracing::warn!(%error, "rejected the resume of a tunnel"),
            }
        });
        Some(sender)
    }

    /// Moves tunnels away from relays that drain or are unresponsive.
    pub(crate) fn leave_avoided_relays(&self, nodes: &dyn Nodes) {
        for Entry { handle, relay, .. } in self.0.lock().values() {
            if relay.is_some_and(|relay| nodes.avoids(relay)) {
                handle.request_move();
            }
        }
    }

    /// Records the relay of a new link. Returns the waiter for the first link, if this is it.
    fn set_relay(
        &self,
        secret: &Ticket,
        relay: Option<NodeId>,
    ) -> Option<oneshot::Sender<ConnectInfo>> {
        let mut entries = self.0.lock();
        let entry = entries.get_mut(&secret.nonce)?;
        entry.relay = relay;
        entry.first.take()
    }
}

async fn resume(handle: &Handle, stream: Box<dyn link::Io>) -> io::Result<()> {
    let mut link = Link::accepted(stream, Duration::ZERO);
    match timeout(RESUME_TIMEOUT, link.next()).await?? {
        Frame::Resume(resume) => handle.accept(link, &resume),
        _ => Err(Violation("received a frame before the resume").into()),
    }
}
