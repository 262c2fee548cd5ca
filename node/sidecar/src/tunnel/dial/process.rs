//! Leads all connections of a session to the same one of the processes that share the worker's port (C-RSM-7e).
//!
//! No client can choose the process that accepts its connection. So the sidecar looks up which one has, and dials again if it is
//! the wrong one. Usually [`dial`] does that. If no process accepts in time, [`confirm`] does, while the request waits in the tunnel.

use super::of_worker;
use crate::incarnation::WorkerIncarnation;
use crate::timeouts;
use crate::tunnel::attempts::Attempt;
use crate::worker::identity::processes;
use crate::worker::reuse_port;
use crate::worker::target::{self, Connection};
use pontoon_net::socket::TcpStream;
use pontoon_net::{clock, link};
use pontoon_proto::backoff::Backoff;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::RequestId;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

/// How long a dial waits for a process to accept its connection.
const QUEUED_WITHIN: Duration = Duration::from_millis(15);

/// How long an accepted connection may belong to none of the known processes, before it counts as another one's.
const FOUND_WITHIN: Duration = Duration::from_millis(100);

/// The delays between lookups of a connection's process.
const POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(20));

/// The delays while a connection is queued. A process that serves one at a time is idle from its accept to the next lookup.
const QUEUE_POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(4));

const CANCELLED: &str = "the call was cancelled";
const NOT_ACCEPTING: &str = "several processes share the worker's port, and the one that owns the session does not accept connections";

/// A connection to the worker.
pub(crate) enum WorkerConnection {
    /// It may get the request.
    Ready(Connection),
    /// No process had accepted it, so it needs [`confirm`] for this session.
    Queued(Connection, RequestId),
}

/// The state of a connection at the worker.
enum Acceptor {
    Process(u32),
    /// A process has it that is new, or was forked for it.
    Other,
    /// It is in the listener's backlog.
    Queued,
    /// It is closed, or the system doesn't show its state.
    Unknown,
}

/// Connects to the main port. The caller applies the timeout.
pub(super) async fn dial(
    incarnation: &WorkerIncarnation,
    session: Option<RequestId>,
    processes: &[u32],
) -> Result<WorkerConnection, String> {
    let stream = dial_any(incarnation, processes, None).await?;
    match session {
        Some(id) if processes.len() > 1 => Box::pin(select(incarnation, id, stream, None)).await,
        _ => Ok(WorkerConnection::Ready(stream)),
    }
}

/// Waits until a queued connection is accepted, and replaces it if the wrong process has it. Also returns how many bytes it has forwarded.
///
/// A server with `TCP_DEFER_ACCEPT`, such as uWSGI, accepts a connection only once it has data. So a queued one gets the request's
/// first byte, on which no server can act.
pub(super) async fn confirm(
    incarnation: &WorkerIncarnation,
    id: RequestId,
    mut stream: Connection,
    node: &mut link::Stream,
    attempt: Option<&Attempt>,
) -> Result<(Connection, u64), String> {
    let mut first_byte = None;
    let mut deadline = None;
    loop {
        let mut poll = QUEUE_POLL;
        while target::tcp(&stream).is_some_and(processes::is_queued) && !node.has_ended() {
            tokio::select! {
                byte = node.read_u8(), if first_byte.is_none() => {
                    first_byte = byte.ok().filter(|_| attempt.is_none_or(Attempt::begin));
                    stream.write_u8(first_byte.ok_or(CANCELLED)?).await.map_err(of_worker)?;
                    poll = QUEUE_POLL;
                }
                () = sleep(poll.next_delay()) => {}
            }
        }
        if node.has_ended() {
            return Err(CANCELLED.to_owned());
        }
        let deadline = *deadline.get_or_insert(clock::now() + timeouts::PROCESS_WAIT);
        let selected =
            clock::within(timeouts::DIAL, select(incarnation, id, stream, first_byte)).await;
        if !incarnation.is_open(id) {
            return Err("the session has ended".to_owned());
        }
        stream = match selected {
            Some(Ok(WorkerConnection::Ready(stream))) => {
                return Ok((stream, first_byte.is_some().into()));
            }
            Some(Ok(WorkerConnection::Queued(stream, _))) => stream,
            _ if clock::now() >= deadline => return Err(NOT_ACCEPTING.to_owned()),
            _ => {
                let (processes, _) = incarnation.processes(id);
                let dial = dial_any(incarnation, &processes, first_byte);
                clock::within(timeouts::DIAL, dial)
                    .await
                    .ok_or(NOT_ACCEPTING)??
            }
        };
    }
}

/// Keeps `stream` if the session's process accepts it, and otherwise dials until that one does.
async fn select(
    incarnation: &WorkerIncarnation,
    id: RequestId,
    mut stream: Connection,
    first_byte: Option<u8>,
) -> Result<WorkerConnection, String> {
    // The other connections stay open, so that a process that serves one at a time does not accept the next.
    let mut others = Vec::new();
    for attempt in 1..=timeouts::PROCESS_ATTEMPTS {
        let Some(socket) = target::tcp(&stream) else {
            return Ok(WorkerConnection::Ready(stream));
        };
        let (processes, wanted) = incarnation.processes(id);
        // If only one process seems to accept and it is alive, a connection that can't be traced is its own or its child's.
        let is_plausible = |wanted| {
            let sockets = incarnation.worker.identity.sockets();
            !incarnation.has_several_acceptors()
                && sockets.is_some_and(|sockets| processes::has_socket(wanted, sockets))
        };
        let is_right = match acceptor(socket, &processes).await {
            Acceptor::Process(process) => incarnation.settle(id, process) == process,
            Acceptor::Queued if others.is_empty() => {
                return Ok(WorkerConnection::Queued(stream, id));
            }
            // The session's process may be busy, or blocked by another session's search, which in turn waits for one of ours.
            Acceptor::Queued => {
                others.clear();
                continue;
            }
            Acceptor::Other | Acceptor::Unknown if wanted.is_none_or(is_plausible) => true,
            Acceptor::Other => false,
            Acceptor::Unknown => continue,
        };
        if is_right {
            return Ok(WorkerConnection::Ready(stream));
        }
        others.push(stream);
        sleep(timeouts::PROCESS_DELAY_STEP * attempt).await;
        stream = dial_any(incarnation, &processes, first_byte).await?;
    }
    Err(NOT_ACCEPTING.to_owned())
}

/// Waits briefly for one of `among` to accept a connection.
async fn acceptor(stream: &TcpStream, among: &[u32]) -> Acceptor {
    let mut poll = POLL;
    let mut waited = Duration::ZERO;
    loop {
        // In this order, a connection that is accepted between two lookups doesn't count as unknown.
        if processes::is_queued(stream) {
            if waited >= QUEUED_WITHIN {
                return Acceptor::Queued;
            }
        } else if let Some(process) = processes::accepted_by(stream, among) {
            return Acceptor::Process(process);
        } else if waited >= FOUND_WITHIN {
            return processes::accepted_socket(stream)
                .map_or(Acceptor::Unknown, |_| Acceptor::Other);
        }
        let delay = poll.next_delay();
        sleep(delay).await;
        waited += delay;
    }
}

async fn dial_any(
    incarnation: &WorkerIncarnation,
    processes: &[u32],
    first_byte: Option<u8>,
) -> Result<Connection, String> {
    let worker = &incarnation.worker;
    let protocol = match incarnation.settings.grpc_worker {
        Some(_) => WorkerProtocol::Http1,
        None => worker.protocol(),
    };
    let dial = reuse_port::dial(
        &worker.target,
        protocol,
        processes,
        worker.identity.sockets(),
    );
    let mut stream = dial.await.map_err(of_worker)?;
    if let Some(byte) = first_byte {
        stream.write_u8(byte).await.map_err(of_worker)?;
    }
    Ok(stream)
}
