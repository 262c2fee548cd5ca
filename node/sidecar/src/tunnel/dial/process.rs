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

/// If more connections in a row than this go to processes that started after the previous one, the server forks for each connection.
const NEW_IN_A_ROW: u32 = 2;

const CANCELLED: &str = "the call was cancelled";
const NOT_ACCEPTING: &str = "several processes share the worker's port, and the one that owns the session does not accept connections";

/// A connection to the worker.
pub(crate) enum WorkerConnection {
    /// It may get the request.
    Ready(Connection),
    /// No process had accepted it, so it needs [`confirm`].
    Queued(Connection, Box<Search>),
}

/// The state of a connection at the worker.
enum Acceptor {
    /// One of the listed processes has it.
    Listed(u32),
    /// An unlisted child has it. Either that has started since the processes were counted, or it was forked for this connection.
    New(u32),
    /// A process outside the server's family has it.
    Other,
    /// It is in the listener's backlog.
    Queued,
    /// It is closed, or the system doesn't show its state.
    Unknown,
}

/// The search for a connection to a session's process.
pub(crate) struct Search {
    pub(super) id: RequestId,
    /// The processes that were known before the latest dial, so none of them was forked for its connection.
    processes: Vec<u32>,
    /// The number of consecutive connections that were [`Acceptor::New`].
    new_in_a_row: u32,
    /// The request's first byte, once it has been read. Each further connection gets it too.
    first_byte: Option<u8>,
}

/// Connects to the main port. The caller applies the timeout.
pub(super) async fn dial(
    incarnation: &WorkerIncarnation,
    session: Option<RequestId>,
    processes: &[u32],
) -> Result<WorkerConnection, String> {
    let Some(id) = session.filter(|_| incarnation.worker.may_share_port(processes)) else {
        let stream = dial_any(incarnation, processes).await?;
        return Ok(WorkerConnection::Ready(stream));
    };
    let mut search = Box::new(Search {
        id,
        processes: Vec::new(),
        new_in_a_row: 0,
        first_byte: None,
    });
    let selected = Box::pin(async {
        let stream = search.dial(incarnation).await?;
        search.select(incarnation, stream).await
    });
    Ok(match selected.await? {
        Selected::Right(stream) => WorkerConnection::Ready(stream),
        Selected::Queued(stream) => WorkerConnection::Queued(stream, search),
    })
}

/// Waits until a queued connection is accepted, and replaces it if the wrong process has it. Also returns how many bytes it has forwarded.
///
/// A server with `TCP_DEFER_ACCEPT`, such as uWSGI, accepts a connection only once it has data. So a queued one gets the request's
/// first byte, on which no server can act.
pub(super) async fn confirm(
    incarnation: &WorkerIncarnation,
    mut search: Box<Search>,
    mut stream: Connection,
    node: &mut link::Stream,
    attempt: Option<&Attempt>,
) -> Result<(Connection, u64), String> {
    let mut deadline = None;
    loop {
        let mut poll = QUEUE_POLL;
        while target::tcp(&stream).is_some_and(processes::is_queued) && !node.has_ended() {
            tokio::select! {
                byte = node.read_u8(), if search.first_byte.is_none() => {
                    search.first_byte = byte.ok().filter(|_| attempt.is_none_or(Attempt::begin));
                    stream.write_u8(search.first_byte.ok_or(CANCELLED)?).await.map_err(of_worker)?;
                    poll = QUEUE_POLL;
                }
                () = sleep(poll.next_delay()) => {}
            }
        }
        if node.has_ended() {
            return Err(CANCELLED.to_owned());
        }
        let deadline = *deadline.get_or_insert(clock::now() + timeouts::PROCESS_WAIT);
        let selected = clock::within(timeouts::DIAL, search.select(incarnation, stream)).await;
        if !incarnation.is_open(search.id) {
            return Err("the session has ended".to_owned());
        }
        stream = match selected {
            Some(Ok(Selected::Right(stream))) => {
                return Ok((stream, search.first_byte.is_some().into()));
            }
            Some(Ok(Selected::Queued(stream))) => stream,
            _ if clock::now() >= deadline => return Err(NOT_ACCEPTING.to_owned()),
            _ => clock::within(timeouts::DIAL, search.dial(incarnation))
                .await
                .ok_or(NOT_ACCEPTING)??,
        };
    }
}

/// The result of [`Search::select`].
enum Selected {
    Right(Connection),
    Queued(Connection),
}

impl Search {
    /// Opens another connection.
    async fn dial(&mut self, incarnation: &WorkerIncarnation) -> Result<Connection, String> {
        let (counted, wanted) = incarnation.processes(self.id);
        self.processes.extend(counted.into_iter().chain(wanted));
        self.processes.sort_unstable();
        self.processes.dedup();
        let mut stream = dial_any(incarnation, &self.processes).await?;
        if let Some(byte) = self.first_byte {
            stream.write_u8(byte).await.map_err(of_worker)?;
        }
        Ok(stream)
    }

    /// Keeps `stream` if the session's process accepts it, and otherwise dials until that one does.
    async fn select(
        &mut self,
        incarnation: &WorkerIncarnation,
        mut stream: Connection,
    ) -> Result<Selected, String> {
        let sockets = incarnation.worker.identity.sockets();
        // If only one process seems to accept and it is alive, a connection that can't be traced is its own or its child's.
        let is_plausible = |wanted| {
            !incarnation.has_several_acceptors()
                && sockets.is_some_and(|sockets| processes::has_socket(wanted, sockets))
        };
        // The other connections stay open, so that a process that serves one at a time does not accept the next.
        let mut others = Vec::new();
        for attempt in 1..=timeouts::PROCESS_ATTEMPTS {
            let Some(socket) = target::tcp(&stream) else {
                return Ok(Selected::Right(stream));
            };
            let acceptor = acceptor(socket, &self.processes).await;
            let (_, wanted) = incarnation.processes(self.id);
            let is_right = match acceptor {
                Acceptor::Listed(process) => {
                    self.new_in_a_row = 0;
                    incarnation.settle(self.id, process) == process
                }
                // The search counts the processes itself, because a busy server delays the health check.
                Acceptor::New(child) => {
                    if let Some(sockets) = sockets {
                        self.processes = processes::owners(sockets, &self.processes);
                    }
                    self.new_in_a_row += 1;
                    let is_parent = |pid| processes::other_children(&[pid]).contains(&child);
                    self.new_in_a_row > NEW_IN_A_ROW && wanted.is_none_or(is_parent)
                }
                Acceptor::Queued if others.is_empty() => return Ok(Selected::Queued(stream)),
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
                return Ok(Selected::Right(stream));
            }
            others.push(stream);
            sleep(timeouts::PROCESS_DELAY_STEP * attempt).await;
            stream = self.dial(incarnation).await?;
        }
        Err(NOT_ACCEPTING.to_owned())
    }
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
            return Acceptor::Listed(process);
        } else if let Some(child) =
            processes::accepted_by(stream, &processes::other_children(among))
        {
            return Acceptor::New(child);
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
    dial.await.map_err(of_worker)
}
