//! Relays tunnels whose sidecar dials a node other than the entry node. [`pontoon_peer::relay`] has the byte stream between the two.
//!
//! Either a CONNECT happens to arrive here, and [`open`] presents it to the entry node ([`WorkerPort::relayed`]). Or a remote
//! entry node requests a tunnel from here ([`WorkerPort::reached`]).

use super::WorkerPort;
use super::dial_queue::DialFor;
use super::directories::binding;
use super::request::session_order;
use crate::timeouts;
use crate::tunnel::Overrides;
use crate::tunnel::{Target, Transport, TunnelError};
use http::uri::Authority;
use parking_lot::Mutex;
use pontoon_net::io::prefixed::{ByteStream, Prefixed};
use pontoon_net::metrics::GaugeGuard;
use pontoon_net::tls::Stream;
use pontoon_net::{clock, tasks, traces};
use pontoon_peer::relay;
use pontoon_peer::relay::{Frames, NotRelayed, RELAYS_MAX, RelayWindow, Relayed, Sources};
use pontoon_proto::connect::{Refusal, WorkerProtocol};
use pontoon_proto::id::{NodeId, RegionId, RequestId, WorkerId};
use pontoon_proto::peer::{Envelope, RelayOpen, RelayReach};
use pontoon_proto::ticket;
use pontoon_proto::worker::{OpenTunnel, node_message};
use pontoon_raft::directory::command::Binding;
use prost::Message as _;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// How long a drain waits for a relay that no call depends on. A live link has moved to another node by then, and a live sidecar has
/// closed a tunnel that its entry node has left.
const DRAIN_WAIT: Duration = Duration::from_secs(10);

/// The limits on the relays of this node.
pub(super) struct Relays {
    started: Instant,
    sources: Mutex<Sources>,
    permits: Arc<Semaphore>,
    pub(super) is_draining: watch::Sender<bool>,
}

impl Default for Relays {
    fn default() -> Self {
        Self {
            started: clock::now(),
            sources: Mutex::default(),
            permits: Arc::new(Semaphore::new(RELAYS_MAX)),
            is_draining: watch::Sender::new(false),
        }
    }
}

/// Counts one relay against [`RELAYS_MAX`] and as open work of this node.
struct RelayPermit {
    _permit: OwnedSemaphorePermit,
    _active: GaugeGuard,
    entry: NodeId,
    /// It carries a link, whose tunnel can resume through another node.
    is_link: bool,
}

impl RelayPermit {
    /// `None` at the limit, and once this node has stopped relaying.
    fn acquire(port: &WorkerPort, entry: NodeId, is_link: bool) -> Option<Self> {
        let Ok(permit) = port.relays.permits.clone().try_acquire_owned() else {
            port.metrics.relays.add("limited");
            return None;
        };
        Some(Self {
            _permit: permit,
            _active: port.metrics.relays_active.enter(),
            entry,
            is_link,
        })
    }

    /// Forwards until the end. Returns whether both sides finished cleanly.
    async fn run(
        self,
        port: &WorkerPort,
        id: RequestId,
        stream: &mut impl ByteStream,
        relayed: Relayed,
    ) -> bool {
        let started = clock::now();
        let metrics = &port.metrics;
        let mut span = traces::root("relay");
        metrics.relays.add("ok");
        let stop = port.stop.child_token();
        let left = relayed.over();
        let abort_for_drain = async {
            if !self.is_link {
                left.cancelled().await;
            }
            let mut is_draining = port.relays.is_draining.subscribe();
            let _never_closed = is_draining.wait_for(|drains| *drains).await.is_ok();
            sleep(DRAIN_WAIT).await;
            stop.cancel();
            std::future::pending().await
        };
        let carried = tokio::select! {
            carried = relay::forward(stream, relayed, &stop) => carried,
            never = abort_for_drain => never,
        };
        metrics.relays_closed.add(carried.end.label());
        let bytes = &metrics.relay_bytes;
        bytes.add_many("to_worker", carried.to_worker);
        bytes.add_many("from_worker", carried.from_worker);
        span.show("pontoon.session", Some(id));
        span.set("pontoon.entry_node", i64::from(self.entry.0));
        span.set("pontoon.reason", carried.end.label());
        if carried.end != relay::End::Finished {
            span.fail(carried.end.label());
        }
        tracing::info!(
            session = %id,
            node = self.entry.0,
            reason = carried.end.label(),
            text = carried.text,
            to_worker = carried.to_worker,
            from_worker = carried.from_worker,
            seconds = started.elapsed().as_secs_f64(),
            "a relay has ended"
        );
        carried.end == relay::End::Finished
    }
}

/// A relay that the entry node has accepted.
pub(super) struct AcceptedRelay {
    relayed: Relayed,
    permit: RelayPermit,
    id: RequestId,
}

/// Presents a CONNECT to the node that issued its ticket. The error is the response for the sidecar.
pub(super) async fn open(
    port: &WorkerPort,
    entry: NodeId,
    source: Option<IpAddr>,
    id: RequestId,
    open: RelayOpen,
) -> Result<AcceptedRelay, Refusal> {
    let reject = |label, refusal| {
        port.metrics.relays.add(label);
        Err(refusal)
    };
    if !port.directories.is_node(entry) {
        port.metrics
            .connected(ticket::Refusal::Unknown.label(), None);
        // This node's catalog may lag, and a 403 would end the tunnel of a resume.
        let refusal = if open.is_link {
            Refusal::EntryUnreachable
        } else {
            Refusal::InvalidAuth
        };
        return reject("unknown_node", refusal);
    }
    let source = source.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let Relays {
        started, sources, ..
    } = &port.relays;
    if !sources.lock().may(started.elapsed(), source) {
        return reject("limited", Refusal::RelaysLimited);
    }
    // Before the request, so that a node that stops waits for this relay.
    let permit = RelayPermit::acquire(port, entry, open.is_link).ok_or(Refusal::RelaysLimited)?;
    let window = RelayWindow::over(port.nodes.distance(entry));
    let call = |open, frames| port.nodes.relay(entry, open, frames);
    let error = match relay::open(call, open, window).await {
        Ok(relayed) => {
            return Ok(AcceptedRelay {
                relayed,
                permit,
                id,
            });
        }
        Err(error) => error,
    };
    tracing::info!(session = %id, node = entry.0, %error, "a tunnel was not relayed");
    let refusal = match error {
        NotRelayed::Rejected(_) => {
            sources.lock().refused(started.elapsed(), source);
            Refusal::InvalidAuth
        }
        NotRelayed::Unreachable(_) => Refusal::EntryUnreachable,
        NotRelayed::Unresponsive(_) => Refusal::EntrySilent,
    };
    reject(error.label(), refusal)
}

impl AcceptedRelay {
    /// Confirms the CONNECT, and forwards the tunnel in a task of its own.
    pub(super) async fn start(
        self,
        port: &Arc<WorkerPort>,
        mut stream: Prefixed<Stream>,
    ) -> io::Result<()> {
        if let Err(error) = super::confirm::confirm(&mut stream).await {
            self.relayed.reset();
            return Err(error);
        }
        let port = Arc::clone(port);
        tasks::spawn(tasks::Kind::Worker, "relay", async move {
            let relay = self.permit.run(&port, self.id, &mut stream, self.relayed);
            if !relay.await {
                // An aborted tunnel must not look complete.
                let _or_closed = stream.get_ref().socket().set_reset_on_close(true);
            }
        });
        Ok(())
    }
}

impl WorkerPort {
    /// Rejects new relays, which this node's shutdown would abort. Sidecars get 503 and dial another address.
    pub fn stop_relaying(&self) {
        self.relays.permits.close();
    }

    /// Validates a CONNECT that landed on another node, and hands its stream to the waiter. It is never relayed further.
    /// Returns the frames for that node.
    pub fn relayed(self: &Arc<Self>, open: &RelayOpen, frames: Frames) -> Frames {
        let relay = open.envelope.as_ref().and_then(Envelope::sender);
        let window = RelayWindow::over(relay.and_then(|node| self.nodes.distance(node)));
        if let Some(process) = self.retired_issuer(&open.ticket) {
            let (outgoing, responses) = relay::outgoing_frames();
            let port = Arc::clone(self);
            let open = open.clone();
            tasks::spawn(tasks::Kind::Worker, "retired relay", async move {
                let process = port.present_to_retired(&process, &open).await.ok()?;
                let cause = process
                    .as_ref()
                    .map_or(ticket::Refusal::Unknown.label(), |_| "");
                relay::send_first_frame(&outgoing, cause.to_owned(), false, &window);
                process.map(|process| {
                    port.pass_link(Relayed::new(frames, outgoing, open.window, window), process)
                })
            });
            return responses;
        }
        let worker = WorkerId::from_slice(&open.worker);
        let id = RequestId::from_slice(&open.request_id).ok_or(ticket::Refusal::WrongId);
        let waiter = id.and_then(|id| self.tickets.present(&open.ticket, id, worker));
        let waiter = waiter.map_err(ticket::Refusal::label);
        relay::answer(frames, waiter, (open.window, window), |waiter, relayed| {
            let speaks = WorkerProtocol::parse(&open.speaks);
            let overrides = Overrides::parse(&open.host, &open.server_key, open.streams_max);
            let transport = Transport::new(Box::new(relayed), speaks, overrides);
            // If the waiter was just cancelled, the sidecar sees its tunnel close.
            let _or_cancelled = waiter.send(Transport { relay, ..transport });
        })
    }

    /// Opens a tunnel to a nearby worker for a remote node, and relays it. Returns the frames for that node.
    pub fn reached(self: &Arc<Self>, request: RelayReach, frames: Frames) -> Frames {
        let (outgoing, responses) = relay::outgoing_frames();
        let port = Arc::clone(self);
        tasks::spawn(tasks::Kind::Worker, "reach", async move {
            let entry = request.envelope.as_ref().and_then(Envelope::sender);
            let permit = entry.and_then(|node| RelayPermit::acquire(&port, node, false));
            let dialed = match &permit {
                None => Err((false, "this node no longer relays tunnels".to_owned())),
                Some(_) => port.dial_for(&request).await,
            };
            let (is_unreachable, cause) = dialed.as_ref().err().cloned().unwrap_or_default();
            let window = RelayWindow::over(entry.and_then(|node| port.nodes.distance(node)));
            relay::send_first_frame(&outgoing, cause, is_unreachable, &window);
            if let (Some(permit), Ok((id, mut transport))) = (permit, dialed) {
                let relayed = Relayed::new(frames, outgoing, request.window, window);
                permit.run(&port, id, &mut transport.stream, relayed).await;
            }
        });
        responses
    }

    /// Dials for a remote node. Fails if the worker's protocol, host or stream limit is not what that node assumed. The error says whether
    /// the worker is unreachable, and the cause.
    async fn dial_for(
        &self,
        request: &RelayReach,
    ) -> Result<(RequestId, Transport), (bool, String)> {
        let other = |cause: &str| (false, cause.to_owned());
        let malformed = || other("malformed relay request");
        let order = OpenTunnel::decode(&request.order[..]).map_err(|_| malformed())?;
        let id = RequestId::from_slice(&order.request_id).ok_or_else(malformed)?;
        let region = id.region().ok_or_else(malformed)?;
        let (binding, generation) = match WorkerId::from_slice(&order.worker_id) {
            None => {
                let binding =
                    timeout(timeouts::REMOTE_BINDING, self.await_binding(id, region)).await;
                let binding = binding.unwrap_or(Err("the session has no worker"));
                (binding.map_err(other)?, self.directories.generation(region))
            }
            Some(worker) => {
                let slot = order.slot;
                let index = order.binding_index;
                (
                    Binding {
                        worker,
                        slot,
                        index,
                    },
                    order.generation,
                )
            }
        };
        let target = Target {
            id,
            region,
            generation,
            binding,
        };
        let is_grpc = order.grpc;
        let mut state = None;
        if self.is_restoring(&target) {
            state = self.state_to_restore(&target).await;
        }
        let order = OpenTunnel {
            state,
            attempt: order.attempt,
            grpc: order.grpc,
            prefers_http2: order.prefers_http2,
            resume: order.resume,
            ..session_order(&target, order.returning)
        };
        let message = node_message::Message::OpenTunnel;
        let to = target.worker();
        let permit = timeout(
            timeouts::REMOTE_TURN,
            self.dial_permit(to, DialFor::NewSession),
        )
        .await;
        let permit = permit.map_err(|_| other("too many dials are waiting"))?;
        let timeout = self.dial_timeout(to, timeouts::REMOTE_TUNNEL);
        let dialed = permit
            .run(self.request_dial(id, to, order, message, timeout))
            .await;
        let transport =
            dialed.map_err(|error| (error == TunnelError::NoDial, error.to_string()))?;
        if transport.overrides.authorization.is_some() {
            return Err(other("the worker needs its server's key"));
        }
        if let Some(limit) = transport.overrides.streams_max
            && limit.get() < request.streams_max
        {
            return Err((false, format!("the worker allows only {limit} streams")));
        }
        let host = transport
            .overrides
            .host
            .as_ref()
            .map_or("", Authority::as_str);
        let speaks = match transport.protocol {
            // A gRPC call needs only HTTP/2, so its node need not know whether the port has more.
            Some(WorkerProtocol::Both) if is_grpc => WorkerProtocol::Http2.label(),
            protocol => protocol.map_or("", WorkerProtocol::label),
        };
        if (speaks, host) != (&request.speaks, &request.host) {
            let cause = format!("the worker uses {speaks:?}, for the host {host:?}");
            return Err((false, cause));
        }
        Ok((id, transport))
    }

    /// Waits until the replica shows the worker of a session that is being opened.
    pub(super) async fn await_binding(
        &self,
        id: RequestId,
        region: RegionId,
    ) -> Result<Binding, &'static str> {
        let directories = &self.directories;
        let mut applied = directories.applied(region).ok_or("unknown region")?;
        loop {
            let replica = directories.replica(region).ok_or("unknown region")?;
            if let Some(binding) = binding(&replica, id) {
                return Ok(binding);
            }
            if replica.ended(id).is_some() {
                return Err("the session has ended");
            }
            let changed = applied.changed().await;
            changed.map_err(|_| "the node is stopping")?;
        }
    }
}
