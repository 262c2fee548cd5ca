//! The sidecar's side of one control stream: sends the hello, handles the node's messages, and reports the worker's
//! status.

use super::known_nodes;
use super::selector::{KnownNode, StreamId};
use super::status::WorkerStatus;
use crate::incarnation::{WorkerIncarnation, message};
use crate::saves::report::Reported;
use crate::timeouts;
use crate::transport::ConnectOptions;
use pontoon_net::clock;
use pontoon_net::grpc;
use pontoon_proto::connect::printable;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_proto::sentences;
use pontoon_proto::worker::refused::Detail;
use pontoon_proto::worker::refused::Reason;
use pontoon_proto::worker::sidecar_message::Message;
use pontoon_proto::worker::worker_client::WorkerClient;
use pontoon_proto::worker::{
    Draining, Health, Hello, Holding, Models, NodeList, NodeMessage, Pong, SessionEnded,
    SidecarMessage, Stopping, Succession, Undraining, WorkerDead, node_message,
};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Streaming};

/// How often a node gets the list of open sessions.
const HOLDING_EVERY: Duration = Duration::from_secs(10);

/// Length of the queue of messages to one node. If it is full, senders wait, or drop messages that the next session
/// list makes redundant.
const QUEUE: usize = 256;

/// The range for timers that a node may set, so that a wrong one can't keep a dead connection open.
const TIMER_BOUNDS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));

/// The error for a gRPC status that only other ports return: the admin port has no sidecar service, and the client port
/// accepts no worker keys. The worker port rejects a key inside the stream instead.
const NO_WORKER_PORT: &str = "this is not a worker port: set --nodes to the nodes' worker addresses (`listen.worker`, port \
 10086 by default)";

/// Receives the events of control streams.
pub(crate) trait StreamEvents: Send + Sync {
    /// A node has accepted this sidecar. Returns false when the stream is not needed.
    fn welcomed(&self, id: StreamId, node: &str) -> bool;
    /// A node has sent the list of the cluster's nodes.
    fn learn(&self, nodes: Vec<KnownNode>);
    /// A node has reported that it has no quorum.
    fn lacks_quorum(&self);
    /// The node is draining.
    fn leaving(&self, id: StreamId);
    /// The node is no longer draining.
    fn staying(&self, id: StreamId);
    /// The node has become unresponsive, or responds again.
    fn set_suspect(&self, id: StreamId, is_suspect: bool);
}

/// How a control stream ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// It could not be opened, failed, or timed out.
    Lost(String),
    /// The node rejected this sidecar.
    Rejected(Reason, String),
    /// The node knows the worker's process under this id.
    Redirected(WorkerId),
    /// Another sidecar serves the worker's process.
    Standby,
    /// The node knows that the worker has died.
    DeathReported,
    /// The sidecar needs no stream to this node.
    Unneeded,
}

/// Attaches to one node, and stays until the stream ends. Sets `accepted` once a TCP connection is established.
pub(crate) async fn run(
    (address, id): (&str, StreamId),
    incarnation: &Arc<WorkerIncarnation>,
    events: &impl StreamEvents,
    accepted: &AtomicBool,
) -> StreamEnd {
    let reported = {
        let status = incarnation.status.borrow();
        WorkerStatus {
            serving: status.serving,
            has_tried_models: status.has_tried_models,
            ..WorkerStatus::default()
        }
    };
    let is_taking_over = || incarnation.lock().succession == Succession::TakingOver;
    let was_taking_over = is_taking_over();
    let (number, sender, mut inbound) =
        match attach(address, incarnation, &reported, accepted).await {
            Ok(attached) => attached,
            Err(cause) => return StreamEnd::Lost(cause),
        };
    let mut stream = Stream {
        address,
        id,
        number,
        incarnation,
        events,
        sender,
        drained: None,
        reported_saves: Reported::default(),
        reported,
    };
    let ended = match stream.welcome(&mut inbound).await {
        Ok(timers) => stream.serve(&mut inbound, timers).await,
        // This node could not confirm the takeover, but another one has.
        Err(StreamEnd::Rejected(Reason::WorkerId, text))
            if was_taking_over && !is_taking_over() =>
        {
            StreamEnd::Lost(text)
        }
        Err(ended) => ended,
    };
    incarnation.quorums().ended(id);
    ended
}

/// A stream's entry in the shared [`Contact`](super::contact::Contact). Dropping it removes the entry.
struct StreamNumber<'a> {
    incarnation: &'a WorkerIncarnation,
    value: u64,
    round_trip: Duration,
}

impl StreamNumber<'_> {
    fn set_round_trip(&mut self, round_trip: Duration) {
        self.round_trip = self
            .incarnation
            .contact()
            .set_round_trip(self.value, round_trip);
    }
}

impl Drop for StreamNumber<'_> {
    fn drop(&mut self) {
        self.incarnation.contact().close(self.value);
    }
}

/// The idle timeouts after which a stream is suspect and after which it is closed, without the allowance for round
/// trips.
#[derive(Clone, Copy)]
struct Timers {
    suspect: Duration,
    close: Duration,
}

type Inbound = Streaming<NodeMessage>;

async fn attach<'a>(
    address: &str,
    incarnation: &'a Arc<WorkerIncarnation>,
    reported: &WorkerStatus,
    accepted: &AtomicBool,
) -> Result<(StreamNumber<'a>, mpsc::Sender<SidecarMessage>, Inbound), String> {
    let settings = &incarnation.settings;
    let within = incarnation.dial_timeout(timeouts::CONTROL_DIAL);
    let transport = &settings.transport;
    let options = ConnectOptions {
        http2: true,
        accepted: Some(accepted),
        ..ConnectOptions::new(within)
    };
    transport.verify(address, options).await?;
    let began = clock::now();
    let stream = transport
        .connect(address, options)
        .await
        .map_err(|error| error.cause)?;
    let authority = transport.authority(address);
    let channel = timeout(
        within,
        grpc::channel(stream, &authority, |endpoint| endpoint),
    )
    .await
    .map_err(|_| "connection timed out".to_owned())??;
    let (sender, receiver) = mpsc::channel(QUEUE);
    let (value, live_streams) = incarnation.contact().open();
    let mut number = StreamNumber {
        incarnation,
        value,
        round_trip: Duration::ZERO,
    };
    let succession = incarnation.lock().succession;
    let has_one_slot = incarnation.status.borrow().has_one_slot;
    let fence = incarnation.lock().slots.highest_fence();
    let connected = clock::now();
    let hello = Hello {
        worker_id: incarnation.id.to_bytes().to_vec().into(),
        version_id: settings
            .version
            .map(|version| version.to_bytes().to_vec())
            .unwrap_or_default()
            .into(),
        slots: if has_one_slot { 1 } else { settings.slots },
        spare_after_ms: settings.spare_after.map(|after| after.as_millis() as u64),
        region: settings.region.clone(),
        held: incarnation.held(),
        fence_generation: fence.generation,
        fence_index: fence.index,
        name: settings.name.clone(),
        build: env!("CARGO_PKG_VERSION").to_owned(),
        idle_links: settings.spares.unwrap_or(1) * u32::from(incarnation.has_worker),
        idle_links_by_slots: settings.spares.is_none() && incarnation.has_worker,
        stateless: !settings.recycle,
        recycles: settings.recycle,
        runs_command: !settings.command.is_empty(),
        has_canary: settings.canary.is_some(),
        saver: incarnation.saves.id,
        is_drained: settings.recycle && incarnation.drains.borrow().operator,
        not_serving: !reported.serving,
        awaits_models: !reported.has_tried_models,
        incarnation: incarnation.catalog_incarnation(),
        instance: incarnation.instance,
        stream: value,
        live_streams,
        handshake_us: began.elapsed().as_micros() as u64,
        process: incarnation
            .process
            .map(Vec::from)
            .unwrap_or_default()
            .into(),
        succession: succession.into(),
        server: settings.worker.to_string(),
        host: pontoon_net::platform::host_name(),
        foreign_listener: String::new(),
    };
    let _room = sender.try_send(message(Message::Hello(hello)));
    let mut request = Request::new(ReceiverStream::new(receiver));
    let mut bearer = MetadataValue::try_from(format!("Bearer {}", settings.current_key().0))
        .map_err(|_| "the worker key is not a valid header value".to_owned())?;
    bearer.set_sensitive(true);
    request.metadata_mut().insert("authorization", bearer);
    let response = timeout(within, WorkerClient::new(channel).attach(request))
        .await
        .map_err(|_| "request timed out".to_owned())?
        .map_err(|status| match status.code() {
            Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied => {
                NO_WORKER_PORT.to_owned()
            }
            _ => printable(status.message()),
        })?;
    // Nodes respond before they read the hello.
    number.set_round_trip(connected.elapsed());
    Ok((number, sender, response.into_inner()))
}

struct Stream<'a, K> {
    address: &'a str,
    id: StreamId,
    number: StreamNumber<'a>,
    incarnation: &'a Arc<WorkerIncarnation>,
    events: &'a K,
    sender: mpsc::Sender<SidecarMessage>,
    reported: WorkerStatus,
    reported_saves: Reported,
    /// Whether an operator has drained the worker, according to this node's last ping.
    drained: Option<bool>,
}

impl<K: StreamEvents> Stream<'_, K> {
    /// Waits for the welcome and applies it.
    async fn welcome(&mut self, inbound: &mut Inbound) -> Result<Timers, StreamEnd> {
        let first = timeout(timeouts::WELCOME, inbound.message())
            .await
            .map_err(|_| {
                StreamEnd::Lost("timed out waiting for the node to accept the worker".to_owned())
            })?;
        let welcome = match first {
            Ok(Some(NodeMessage {
                message: Some(node_message::Message::Welcome(welcome)),
            })) => welcome,
            Ok(Some(NodeMessage {
                message: Some(node_message::Message::Refused(refused)),
            })) => {
                let reason = refused.reason();
                return Err(match WorkerId::from_slice(&refused.predecessor) {
                    Some(id) if reason == Reason::TakeOver => StreamEnd::Redirected(id),
                    _ if refused.standby => StreamEnd::Standby,
                    _ if sentences::detail(&refused) == Detail::RegionUnknown => {
                        StreamEnd::Rejected(Reason::Unavailable, printable(&refused.text))
                    }
                    _ => StreamEnd::Rejected(reason, printable(&refused.text)),
                });
            }
            Ok(_) => {
                return Err(StreamEnd::Lost(
                    "the node did not respond with a welcome".to_owned(),
                ));
            }
            Err(status) => return Err(StreamEnd::Lost(printable(status.message()))),
        };
        if self.incarnation.saves.is_enabled() && !welcome.is_saved {
            let text =
                "--restore and --save need nodes of 0.10.0 or later, and a version with --saved";
            return Err(StreamEnd::Rejected(Reason::Malformed, text.to_owned()));
        }
        if !self
            .incarnation
            .settle_succession(welcome.inherited, welcome.generation)
        {
            return Err(StreamEnd::Lost(
                "the node sent no bindings for the takeover".to_owned(),
            ));
        }
        if !self.events.welcomed(self.id, &welcome.node_name) {
            return Err(StreamEnd::Unneeded);
        }
        self.incarnation.quorums().said(self.id, false);
        // The node may request a tunnel immediately, and this address is known to reach it.
        self.incarnation.routes().attached(self.address);
        tracing::info!(
            node = welcome.node_name,
            address = self.address,
            "attached to a node"
        );
        self.incarnation.raise(welcome.generation);
        self.incarnation.contact().set_grace_ms(welcome.grace_ms);
        self.incarnation.contact().restartable |= welcome.restartable;
        self.incarnation.contact().is_stateless = welcome.stateless;
        self.incarnation.join_catalog(&welcome.incarnation);
        for id in welcome
            .let_go
            .iter()
            .filter_map(|id| RequestId::from_slice(id))
        {
            self.incarnation
                .end_and_confirm(id, 0, "gone", self.sender.clone());
        }
        self.incarnation.lock().occupancy.slots = welcome.slots;
        self.learn(welcome.nodes.unwrap_or_default());
        self.reported.serving &= self.reported.has_tried_models || !welcome.lists_models;
        Box::pin(crate::worker::models::start(
            self.incarnation,
            welcome.lists_models,
            welcome.is_openai,
        ))
        .await;
        let bounded = |ms| Duration::from_millis(ms).clamp(TIMER_BOUNDS.0, TIMER_BOUNDS.1);
        let interval = bounded(welcome.ping_interval_ms);
        Ok(Timers {
            suspect: interval + timeouts::PING_LATE,
            close: interval + bounded(welcome.silence_max_ms),
        })
    }

    fn timer(&self, silence: Duration) -> clock::IdleTimer {
        clock::IdleTimer::new(silence + 4 * self.number.round_trip)
    }

    /// A suspect stream stays in use, but another one is dialed and may replace it.
    fn set_suspect(&self, is_suspect: bool) {
        self.incarnation
            .contact()
            .set_suspect(self.number.value, is_suspect);
        self.incarnation.quorums().set_suspect(self.id, is_suspect);
        self.events.set_suspect(self.id, is_suspect);
    }

    /// Handles messages until the stream ends.
    async fn serve(&mut self, inbound: &mut Inbound, timers: Timers) -> StreamEnd {
        let mut status = self.incarnation.status.subscribe();
        let mut saves = self.incarnation.saves.table.subscribe();
        let mut holding = interval(HOLDING_EVERY);
        holding.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut late = self.timer(timers.suspect);
        let mut silence = self.timer(timers.close);
        let mut is_suspect = false;
        let first = status.borrow_and_update().clone();
        self.report(&first);
        loop {
            tokio::select! {
                () = silence.expired() => return self.end("the node stopped sending heartbeats"),
                () = late.expired(), if !is_suspect => {
                    is_suspect = true;
                    self.set_suspect(true);
                }
                received = inbound.message() => {
                    match received {
                        Ok(Some(NodeMessage { message: Some(received) })) => {
                            if let Some(ended) = self.handle(received) {
                                return ended;
                            }
                        }
                        Ok(Some(_)) => {}
                        Ok(None) => return self.end("the node closed the stream"),
                        Err(status) => return self.end(status.message()),
                    }
                    late = self.timer(timers.suspect);
                    silence = self.timer(timers.close);
                    if std::mem::take(&mut is_suspect) {
                        self.set_suspect(false);
                    }
                }
                Ok(()) = status.changed() => {
                    let now = status.borrow_and_update().clone();
                    self.report(&now);
                }
                Ok(()) = saves.changed() => {
                    let now = status.borrow().clone();
                    self.report(&now);
                }
                _ = holding.tick() => {
                    let held = self.incarnation.held();
                    self.send(Message::Holding(Holding { held }));
                    // Retries status changes that found the queue full.
                    let now = status.borrow().clone();
                    self.report(&now);
                }
            }
        }
    }

    fn end(&self, cause: &str) -> StreamEnd {
        match self.reported.dead {
            Some(_) => StreamEnd::DeathReported,
            None => StreamEnd::Lost(printable(cause)),
        }
    }

    /// Sends what has changed since the last report. A node ends the stream when the worker has died.
    fn report(&mut self, now: &WorkerStatus) {
        if let Some(entries) = now
            .models
            .as_ref()
            .filter(|_| now.models != self.reported.models)
            && self.send(Message::Models(Models {
                entries: entries.to_vec(),
                one_slot: now.has_one_slot,
            }))
        {
            self.reported.models.clone_from(&now.models);
        }
        // A worker that serves without a list counts as having every model, so the list goes first.
        let has_sent_list = self.reported.models.is_some() || now.models.is_none();
        let saves = &self.incarnation.saves;
        let blocked = saves.blocked_slots();
        let has_slots = blocked == 0 || blocked < self.incarnation.lock().occupancy.slots as usize;
        let serving = now.serving
            && has_slots
            && now.has_tried_models
            && (has_sent_list || self.reported.serving);
        let failing = now.is_failing;
        if (serving, failing) != (self.reported.serving, self.reported.is_failing)
            && self.send(Message::Health(Health { serving, failing }))
        {
            self.reported.serving = serving;
            self.reported.is_failing = failing;
        }
        // A used worker with `--recycle` reports a drain too, which the flag tells from a stop.
        let drain = if now.draining || now.is_used {
            Message::Draining(Draining {
                keeps_sessions: now.keeps_sessions,
                is_used: !now.draining,
            })
        } else {
            Message::Undraining(Undraining {})
        };
        if (now.draining, now.is_used) != (self.reported.draining, self.reported.is_used)
            && self.send(drain)
        {
            self.reported.draining = now.draining;
            self.reported.is_used = now.is_used;
        }
        // After a drain, so that a stopping sidecar's sessions don't reopen here, and before a death, which ends the stream.
        let send = |saves| self.sender.try_send(message(Message::Saves(saves))).is_ok();
        saves.report(&mut self.reported_saves, send);
        while let Some((id, index)) = now.lost.get(self.reported.lost.len()) {
            let ended = SessionEnded {
                request_id: id.to_bytes().to_vec().into(),
                binding_index: *index,
                lost: true,
            };
            if !self.send(Message::SessionEnded(ended)) {
                break;
            }
            self.reported.lost.push((*id, *index));
        }
        if let (Some(cause), None) = (&now.dead, &self.reported.dead) {
            let cause = printable(cause);
            let report = if now.stopped {
                Message::Stopping(Stopping {})
            } else {
                Message::WorkerDead(WorkerDead {
                    cause,
                    is_stop: Some(now.is_leaving),
                })
            };
            if self.send(report) {
                self.reported.dead.clone_from(&now.dead);
            }
        }
    }

    /// Handles a message; returns how the stream ended, if it did.
    fn handle(&mut self, received: node_message::Message) -> Option<StreamEnd> {
        use node_message::Message as From;
        self.incarnation.record_contact();
        match received {
            From::Ping(ping) => {
                self.incarnation.quorums().said(self.id, ping.no_quorum);
                if ping.no_quorum {
                    self.events.lacks_quorum();
                }
                let pause = self
                    .incarnation
                    .contact()
                    .record_ping(self.incarnation.age());
                if let Some(pause) = pause {
                    self.send(Message::PausedMs(pause.as_millis() as u64));
                }
                self.incarnation.join_catalog(&ping.incarnation);
                self.incarnation.contact().set_grace_ms(ping.grace_ms);
                self.incarnation.contact().connected_sessions = ping.connected_sessions;
                self.incarnation.contact().only_worker = ping.only_worker;
                if ping.slots > 0 {
                    self.incarnation.lock().occupancy.slots = ping.slots;
                }
                self.note_drain(ping.drained);
                self.incarnation
                    .doubts()
                    .on_ping(&ping, self.incarnation.age());
                if ping.round_trip_us != 0 {
                    self.number
                        .set_round_trip(Duration::from_micros(ping.round_trip_us));
                }
                let unresponsive = self.incarnation.worker.silence.unresponsive(clock::now());
                self.send(Message::Pong(Pong {
                    nonce: ping.nonce,
                    in_use: self.incarnation.in_use.ids(),
                    quorum: self.incarnation.quorums().reach().into(),
                    resumed_tunnels: self.incarnation.counters.tunnels_resumed.get(),
                    canary_passed_ms: self.incarnation.doubts().passed_ms(self.incarnation.age()),
                    unresponsive_ms: unresponsive.map(|time| time.as_millis() as u64),
                }));
            }
            From::OpenTunnel(open) => self.incarnation.open_tunnel(open, self.sender.clone()),
            From::OpenWithoutQuorum(open) => {
                self.incarnation
                    .open_without_quorum(open, self.sender.clone());
            }
            From::ResumeTunnel(request) => self.incarnation.resume_tunnel(request, &self.sender),
            From::EndSession(end) => self.incarnation.end_session(&end, self.sender.clone()),
            From::Forget(forget) => self.incarnation.forget(forget, &self.sender),
            From::Refused(refused) => {
                let reason = refused.reason();
                return Some(StreamEnd::Rejected(reason, printable(&refused.text)));
            }
            From::NodeDraining(_) => self.events.leaving(self.id),
            From::NodeStaying(_) => self.events.staying(self.id),
            From::Nodes(nodes) => self.learn(nodes),
            From::ReadModels(_) => self.incarnation.model_reads.requested.notify_one(),
            From::Welcome(_) => {}
        }
        None
    }

    /// Applies only changes, so that a node whose replica lags does not undo another node's report.
    fn note_drain(&mut self, drained: Option<bool>) {
        if let Some(is_drained) = drained
            && self.drained.replace(is_drained) != drained
            && self.incarnation.drains.send_if_modified(|drains| {
                std::mem::replace(&mut drains.operator, is_drained) != is_drained
            })
        {
            if is_drained {
                tracing::info!(
                    "an operator has drained this worker: it gets no new sessions or calls"
                )
            } else {
                tracing::info!("an operator has returned this worker to service")
            }
        }
    }

    fn learn(&self, nodes: NodeList) {
        let transport = &self.incarnation.settings.transport;
        let known = nodes.nodes.into_iter().map(|node| KnownNode {
            address: if transport.may_dial(&node.worker) {
                node.worker
            } else {
                String::new()
            },
            name: Some(node.name),
            region: Some(node.region),
        });
        let known: Vec<KnownNode> = known.collect();
        known_nodes::store(&self.incarnation.settings, &known);
        self.events.learn(known);
    }

    /// Queues a message; false when the queue is full.
    fn send(&self, what: Message) -> bool {
        self.sender.try_send(message(what)).is_ok()
    }
}
