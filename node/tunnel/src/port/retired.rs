//! Keeps the tunnels of a retired process working, although only the active process has the worker port and the control streams.
//!
//! The active process passes new links on, and forwards requests for them. `docs/internals/reload.md` has the design.

use super::WorkerPort;
use crate::tunnel::{Overrides, Transport, TunnelError, WorkerRef};
use pontoon_net::channel::Outbox;
use pontoon_net::io::prefixed::ByteStream;
use pontoon_net::socket::UnixStream;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::{RegionId, RequestId, WorkerId};
use pontoon_proto::peer::RelayOpen;
use pontoon_proto::reload::{self as pb, id_bytes, order::Order, report::Report};
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::PipelinedOpen;
use prost::Message as _;
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, split};

/// The results of a request for a resume, by the byte that stands for them.
const RESULTS: [Option<TunnelError>; 4] = [
    None,
    Some(TunnelError::NoDial),
    Some(TunnelError::Busy),
    Some(TunnelError::NotAttached),
];

/// The other processes of this node.
#[derive(Default)]
pub(super) struct Processes {
    retired: OnceLock<Vec<RetiredTunnels>>,
    /// Set once this process is retired.
    active: OnceLock<Outbox<pb::Report>>,
}

/// The tunnels of one retired process.
pub struct RetiredTunnels {
    boots: RangeInclusive<u64>,
    sessions: BTreeSet<RequestId>,
    orders: Outbox<pb::Order>,
}

impl RetiredTunnels {
    /// Those of a process in a snapshot.
    pub fn new(process: &pb::Process, orders: Outbox<pb::Order>) -> Self {
        let in_sessions = process.calls.iter().filter(|call| call.has_session);
        Self {
            boots: process.first_boot..=process.last_boot,
            sessions: in_sessions
                .filter_map(|call| RequestId::from_slice(&call.request_id))
                .collect(),
            orders,
        }
    }
}

/// The active process.
impl WorkerPort {
    /// Serves the tunnels of these processes too. Call it before the port listens.
    pub fn adopt(&self, retired: Vec<RetiredTunnels>) {
        self.processes.retired.get_or_init(|| retired);
    }

    fn retired(&self) -> impl Iterator<Item = &RetiredTunnels> {
        self.processes.retired.get().into_iter().flatten()
    }

    /// Sends an order to the retired processes that have a tunnel of `session`, or else to all.
    pub(crate) fn order_retired(&self, session: Option<RequestId>, order: impl Fn() -> Order) {
        let processes = self
            .retired()
            .filter(|process| session.is_none_or(|id| process.sessions.contains(&id)));
        processes.for_each(|process| process.orders.send(order()));
    }

    /// The retired process that has issued a ticket of this node.
    pub(super) fn retired_issuer(&self, ticket: &str) -> Option<Outbox<pb::Order>> {
        let issuer = self.retired().find(|process| {
            Ticket::parse(ticket).is_some_and(|ticket| process.boots.contains(&ticket.issuer.boot))
        });
        issuer.map(|process| process.orders.clone())
    }

    /// Presents a CONNECT to a retired process. Returns the stream for its link, or `None` if the process has no such tunnel.
    pub(super) async fn present_to_retired(
        &self,
        process: &Outbox<pb::Order>,
        open: &RelayOpen,
    ) -> io::Result<Option<UnixStream>> {
        let mut stream = process.connect(Order::Link(open.encode_to_vec().into()))?;
        match stream.read_u8().await {
            Ok(1) => Ok(Some(stream)),
            // The order may not have arrived, so the sidecar must try again at the successor.
            _ if self.is_retired() => Err(io::ErrorKind::ConnectionAborted.into()),
            _ => Ok(None),
        }
    }

    /// Copies bytes between a sidecar and a retired process in a task of its own, until either closes or this process retires.
    pub(super) fn pass_link(&self, sidecar: impl ByteStream, mut process: UnixStream) {
        let stop = self.stop.clone();
        tasks::spawn(Kind::Worker, "retired link", async move {
            let (mut from_sidecar, mut to_sidecar) = split(sidecar);
            let (mut from_process, mut to_process) = process.split();
            // A link's frames show whether its tunnel is complete, so the kind of close doesn't matter.
            tokio::select! {
                _ = copy(&mut from_sidecar, &mut to_process) => {}
                _ = copy(&mut from_process, &mut to_sidecar) => {}
                () = stop.cancelled() => {}
            }
        });
    }

    /// Asks a sidecar for a new link on behalf of a retired process, and writes the result to `process`.
    pub fn resume_for_retired(
        self: &Arc<Self>,
        request: pb::ResumeRequest,
        mut process: UnixStream,
    ) {
        let port = Arc::clone(self);
        tasks::spawn(Kind::Worker, "retired resume", async move {
            let to = WorkerRef {
                worker: WorkerId::from_slice(&request.worker)?,
                region: RegionId(request.region.try_into().ok()?),
            };
            let pipelined = request.pipelined_instance.map(|instance| PipelinedOpen {
                instance,
                number: request.pipelined_number,
            });
            let error = port
                .request_resume(
                    to,
                    &Ticket::parse(&request.secret)?,
                    request.link_number,
                    pipelined,
                )
                .await;
            let result = RESULTS
                .iter()
                .position(|known| *known == error)
                .unwrap_or(1);
            process.write_u8(result as u8).await.ok()
        });
    }
}

/// A retired process.
impl WorkerPort {
    /// From now on this process opens no tunnel, and keeps none without a call. Its tunnels outlive [`Self::stop`].
    pub fn retire(&self, reports: Outbox<pb::Report>) {
        self.processes.active.get_or_init(|| reports);
    }

    /// Whether this process is retired.
    pub fn is_retired(&self) -> bool {
        self.processes.active.get().is_some()
    }

    /// Gives a tunnel the link that the active process has accepted.
    pub(crate) fn accept_link(&self, open: &[u8], mut stream: UnixStream) {
        let open = RelayOpen::decode(open).unwrap_or_default();
        let Some(waiter) =
            Ticket::parse(&open.ticket).and_then(|secret| self.tickets.resumes.present(secret))
        else {
            return;
        };
        tasks::spawn(Kind::Worker, "passed link", async move {
            stream.write_u8(1).await.ok()?;
            let overrides = Overrides::parse(&open.host, &open.server_key, open.streams_max);
            waiter
                .send(Transport::new(
                    Box::new(stream),
                    WorkerProtocol::parse(&open.speaks),
                    overrides,
                ))
                .ok()
        });
    }

    /// Has the active process run [`Self::request_resume`]. The outer `None` means that it has not responded.
    pub(super) async fn request_resume_by_active(
        &self,
        to: WorkerRef,
        secret: &Ticket,
        link_number: u64,
        pipelined: Option<PipelinedOpen>,
    ) -> Option<Option<TunnelError>> {
        let request = pb::ResumeRequest {
            worker: id_bytes(to.worker.to_bytes()),
            region: to.region.0.into(),
            secret: secret.encode(),
            link_number,
            pipelined_instance: pipelined.map(|open| open.instance),
            pipelined_number: pipelined.map_or(0, |open| open.number),
        };
        let mut stream = self
            .processes
            .active
            .get()?
            .connect(Report::Resume(request))
            .ok()?;
        RESULTS
            .get(usize::from(stream.read_u8().await.ok()?))
            .copied()
    }
}
