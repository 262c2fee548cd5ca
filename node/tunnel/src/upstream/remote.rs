//! Speculative tunnels to remote workers, through a node near them.
//!
//! ```text
//! client ── this node ══ Relay (gRPC, on an established connection) ══ a node near the worker ══ its sidecar
//! ```
//!
//! A dial to this node takes three round trips before the worker gets the first byte of a call. The other node needs none: it
//! buffers the call for the few milliseconds until its own tunnel is up. So such a tunnel is returned immediately, and its
//! call notices a rejection. If its client stays, the tunnel moves to a direct link, with its calls in flight.

use super::Upstream;
use super::keeper::Keeper;
use super::route::TunnelRequest;
use crate::port::{WorkerLink, WorkerPort, session_order};
use crate::tunnel::Overrides;
use crate::tunnel::close::CloseReason;
use crate::tunnel::{CallKind, Destination, Target, Transport, Tunnel, TunnelState, WorkerStream};
use http::uri::Authority;
use parking_lot::Mutex;
use pontoon_net::link::Link;
use pontoon_net::{random, tasks};
use pontoon_peer::relay;
use pontoon_peer::relay::{AttemptId, DeliveryState, Rejection, RelayWindow, Relayed};
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::{NodeId, RegionId, RequestId, VersionId};
use pontoon_proto::peer::RelayReach;
use pontoon_proto::worker::OpenTunnel;
use prost::Message as _;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::time::sleep;

/// The longest round trip to a node that counts as near: a sidecar there dials within some milliseconds.
const NEAR: Duration = Duration::from_millis(10);

/// How long a client must stay before its tunnel moves to a direct link.
const DIRECT_AFTER: Duration = Duration::from_millis(250);

/// The maximum number of versions in the [`ProtocolCache`]. A full cache is cleared.
const VERSIONS_MAX: usize = 4096;

/// The stream limit of a worker that this node knows nothing about: the minimum that RFC 9113 6.5.2 recommends.
const STREAMS_ASSUMED: u32 = 100;

/// The properties of each version's workers, as its last direct tunnel showed them.
#[derive(Default)]
pub(super) struct ProtocolCache(Mutex<BTreeMap<VersionId, Protocol>>);

#[derive(Clone)]
struct Protocol {
    protocol: WorkerProtocol,
    host: Option<Authority>,
    streams_max: Option<NonZeroU32>,
    /// A server's key belongs to one worker, so it can't be assumed.
    can_speculate: bool,
}

impl ProtocolCache {
    pub(super) fn learn(&self, version: VersionId, tunnel: &TunnelState) {
        let Some(protocol) = tunnel.protocol else {
            return;
        };
        let mut versions = self.0.lock();
        if versions.len() >= VERSIONS_MAX {
            versions.clear();
        }
        let host = tunnel.overrides.host.clone();
        let can_speculate = tunnel.overrides.authorization.is_none();
        versions.insert(
            version,
            Protocol {
                protocol,
                host,
                streams_max: tunnel.overrides.streams_max,
                can_speculate,
            },
        );
    }

    /// The protocol that a call may assume; `None` if it can't be sent speculatively. The other node rejects a wrong assumption.
    fn assume(&self, version: VersionId, kind: CallKind) -> Option<Protocol> {
        let known = self.0.lock().get(&version).cloned();
        let grpc = Protocol {
            protocol: WorkerProtocol::Http2,
            host: None,
            streams_max: NonZeroU32::new(STREAMS_ASSUMED),
            can_speculate: true,
        };
        let assumed = match kind {
            CallKind::Grpc => {
                Some(known.unwrap_or(grpc)).filter(|known| known.protocol != WorkerProtocol::Http1)
            }
            // A gRPC-Web call to such a worker changes its tunnel, which a speculative call can't.
            CallKind::Duplex | CallKind::Plain => {
                known.filter(|known| known.protocol != WorkerProtocol::Http1AndGrpc)
            }
            CallKind::Upgrade => None,
        };
        assumed.filter(|assumed| assumed.can_speculate)
    }
}

/// The tunnel of a session that is still opening. Dropping it aborts the tunnel and its call.
pub struct SpeculativeTunnel {
    tunnel: Tunnel,
    is_kept: bool,
}

impl SpeculativeTunnel {
    /// The session was certainly not opened, so the call may be sent again.
    pub fn reject(self) {
        self.tunnel.state.delivery.reject(Rejection::Retry);
    }

    /// Whether its first call has reached the worker.
    pub fn delivery(&self) -> Arc<DeliveryState> {
        Arc::clone(&self.tunnel.state.delivery)
    }

    pub(super) fn bind(&self, target: Target) -> Tunnel {
        self.tunnel.state.bind(target);
        self.tunnel.clone()
    }

    pub(super) fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for SpeculativeTunnel {
    fn drop(&mut self) {
        if !self.is_kept {
            self.tunnel.state.close(CloseReason::Released);
        }
    }
}

impl Upstream {
    /// Whether a session is reached through a node near its worker, so that its sidecar validates a call before the directory.
    pub fn is_remote(&self, target: &Target) -> bool {
        self.relay_to(target).is_some()
    }

    /// A tunnel and the stream for the first call of a session that is about to be opened in a remote region. A node there
    /// buffers the call until the session has its worker. `None` if that saves no time.
    pub async fn speculate(
        self: &Arc<Self>,
        id: RequestId,
        region: RegionId,
        version: VersionId,
        kind: CallKind,
    ) -> Option<(SpeculativeTunnel, WorkerStream)> {
        let node = self.nearest_in(region, || {
            let nodes = self.port.directories.nodes().into_iter();
            Some(
                nodes
                    .filter_map(|node| Some(NodeId(node.node.try_into().ok()?)))
                    .collect(),
            )
        })?;
        let order = OpenTunnel {
            request_id: id.to_bytes().to_vec().into(),
            ..OpenTunnel::default()
        };
        let tunnel = self
            .reach(node, Destination::Opening(id), order, version, kind)
            .await?;
        let speculative = SpeculativeTunnel {
            tunnel,
            is_kept: false,
        };
        let stream = speculative
            .tunnel
            .stream(kind, &AtomicUsize::new(usize::MAX))
            .await?;
        Some((speculative, stream))
    }

    /// A tunnel through a node near the session's worker; `None` if there is none or it saves no time.
    pub(super) async fn through_remote(
        self: &Arc<Self>,
        target: &Target,
        request: TunnelRequest,
    ) -> Option<Tunnel> {
        let node = self.relay_to(target)?;
        let version = self.version_of(target)?;
        let order = session_order(target, request.returning);
        let tunnel = self
            .reach(
                node,
                Destination::Session(*target),
                order,
                version,
                request.kind,
            )
            .await?;
        self.move_to_direct_link(&tunnel);
        Some(tunnel)
    }

    /// Moves a tunnel through a remote node to a direct link, if its client stays for [`DIRECT_AFTER`].
    pub(super) fn move_to_direct_link(self: &Arc<Self>, tunnel: &Tunnel) {
        let upstream = Arc::clone(self);
        let state = Arc::clone(&tunnel.state);
        tasks::spawn(tasks::Kind::Worker, "direct link", async move {
            sleep(DIRECT_AFTER).await;
            let is_in_use = !state.is_closed() && !upstream.pool.is_parked(&state);
            if is_in_use {
                state.link.request_move();
            }
        });
    }

    /// The version of a session's worker, by the local replica.
    pub(super) fn version_of(&self, target: &Target) -> Option<VersionId> {
        let replica = self.port.directories.replica(target.region)?;
        Some(replica.worker(target.binding.worker)?.version)
    }

    /// The node through which a session's worker is reached sooner than by a dial.
    fn relay_to(&self, target: &Target) -> Option<NodeId> {
        self.nearest_in(target.region, || {
            let replica = self.port.directories.replica(target.region)?;
            let attached = replica.attached(replica.worker(target.binding.worker)?);
            Some(attached.map(|at| at.node).collect())
        })
    }

    /// The nearest usable candidate in another region, of those that are farther than [`NEAR`].
    fn nearest_in(
        &self,
        region: RegionId,
        candidates: impl FnOnce() -> Option<Vec<NodeId>>,
    ) -> Option<NodeId> {
        let WorkerPort {
            directories, nodes, ..
        } = &*self.port;
        let is_there = |node: &NodeId| directories.home(*node) == Some(region);
        if is_there(&self.port.at().node) {
            return None;
        }
        let usable = candidates()?
            .into_iter()
            .filter(|node| is_there(node) && !nodes.avoids(*node));
        let distances = usable.filter_map(|node| Some((nodes.distance(node)?, node)));
        Some(distances.filter(|(distance, _)| *distance > NEAR).min()?.1)
    }

    /// Requests a tunnel from another node, and starts it without waiting for the response.
    async fn reach(
        self: &Arc<Self>,
        node: NodeId,
        destination: Destination,
        mut order: OpenTunnel,
        version: VersionId,
        kind: CallKind,
    ) -> Option<Tunnel> {
        let Protocol {
            protocol,
            host,
            streams_max,
            ..
        } = self.protocols.assume(version, kind)?;
        let resumable = self.port.resumable(&mut order);
        order.attempt = u64::from_le_bytes(random::bytes()).max(1);
        kind.describe(&mut order);
        // The other node confirms only HTTP/2 for a gRPC call, so calls that prefer HTTP/1.1 must not use its tunnel.
        let (confirmed, protocol) = match (kind, protocol) {
            (CallKind::Grpc, WorkerProtocol::Http2 | WorkerProtocol::Both) => {
                (WorkerProtocol::Http2, WorkerProtocol::Both)
            }
            _ => (protocol, protocol),
        };
        let dialing = self.pool.dialing(destination);
        let distance = self.port.nodes.distance(node);
        let window = RelayWindow::over(distance);
        let request = RelayReach {
            envelope: None,
            order: order.encode_to_vec().into(),
            speaks: confirmed.label().to_owned(),
            host: host.as_ref().map_or(String::new(), Authority::to_string),
            window: window.frames(),
            streams_max: streams_max.map_or(u32::MAX, NonZeroU32::get),
        };
        let (outgoing, sent) = relay::outgoing();
        let delivery = DeliveryState::pending(AttemptId::new(order.attempt));
        let frames = self.port.nodes.reach(node, request, sent);
        let stream = Relayed::reaching(frames, outgoing, window, Arc::clone(&delivery));
        let link = WorkerLink {
            link: Link::accepted(Box::new(stream), distance.unwrap_or_default()),
            protocol: Some(protocol),
            overrides: Overrides {
                host,
                authorization: None,
                streams_max,
            },
            relay: Some(node),
        };
        let (transport, keeper) = Keeper::start(resumable, link);
        let transport = Transport {
            delivery,
            ..transport
        };
        self.run(dialing, kind, transport, keeper).await.ok()
    }
}
