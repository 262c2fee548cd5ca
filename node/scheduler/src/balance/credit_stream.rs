//! The node's end of a credit stream: it reports demand to a worker's sidecar, and receives credits, each of which permits one
//! stateless call in flight (K-CRD-1).
//!
//! Credits are leased. The node sends its clock once a second, or every other second without calls. Each grant states until
//! when, by that clock, calls may begin.
//!
//! If the lease expires, the stream counts as dead and is replaced; calls in flight continue.
//! The other end is `calls.rs` of the sidecar.

use super::pool;
use super::version::Version;
use super::worker::LeaseId;
use super::worker::Worker;
use bytes::BytesMut;
use futures::future::OptionFuture;
use pontoon_net::{clock, messages, random, tasks};
use pontoon_peer::Peers;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::RecallRequest;
use pontoon_proto::worker::{Demand, Grant, LeaseRequest};
use pontoon_raft::wakes;
use pontoon_tunnel::{DialFor, StatelessWorker, Transport, timeouts};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The minimum delay before reconnecting a credit stream that could not be opened, or broke.
const REST: Duration = Duration::from_millis(250);

/// The maximum delay of reports that are not urgent, such as the number of calls in flight.
const REPORT_DELAY_MAX: Duration = Duration::from_millis(20);

/// The timeout of a request to another node to return credits. The sidecar makes the same request.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum length of a sidecar's message, in bytes: it may name a ticket for each of the worker's slots.
const GRANT_MAX: usize = 4 << 20;

/// The lease on one worker's credits, across credit streams.
struct Lease<'a> {
    link: &'a StatelessWorker,
    version: &'a Arc<Version>,
    peers: Peers,
    id: LeaseId,
    /// The end of the lease, by the sidecar's last grant; `None` before the first.
    until: Option<Instant>,
}

/// Keeps a credit stream to a worker open.
pub(super) async fn run(
    link: Arc<StatelessWorker>,
    version: Arc<Version>,
    peers: Peers,
    id: LeaseId,
) {
    let link = &*link;
    let version = &version;

    let worker = link.to.worker;
    let mut lease = Lease {
        link,
        version,
        peers,
        id,
        until: None,
    };
    let mut reason = DialFor::CreditStream;
    loop {
        // Calls in flight would be reset if their lease expired during the wait.
        let may_wait = version
            .lock()
            .worker(worker)
            .is_some_and(|one| !one.has_local_calls());
        let permit = may_wait.then(|| link.upstream.port.dial_permit(link.to, reason));
        let permit = OptionFuture::from(permit).await;
        let Some((slots, carried)) = version
            .lock()
            .worker(worker)
            .map(|one| (one.known.slots, one.carried_over))
        else {
            return;
        };
        let request = LeaseRequest {
            id: id.id,
            sent_ms: lease.clock(),
            carried,
        };
        let dial = Box::pin(link.dial_credit_stream(slots, request));
        let dialed = match permit {
            Some(permit) => permit.run(dial).await,
            None => dial.await,
        };
        match dialed {
            Ok(transport) => {
                reason = DialFor::CreditStream;
                let join = |worker: &mut Worker| {
                    worker.is_http1 |= transport.protocol == Some(WorkerProtocol::Http1);
                    worker.next_stream()
                };
                let Some(number) = version.lock().worker(worker).map(join) else {
                    return;
                };
                link.open(number, request);
                let ended = lease.serve(transport).await;
                tracing::debug!(%worker, ?ended, "a credit stream has ended");
            }
            Err(error) => {
                reason = DialFor::CreditRetry;
                tracing::debug!(%worker, %error, "a worker's sidecar opened no credit stream")
            }
        }
        version.lock().worker(worker).map(Worker::next_stream);
        link.close();
        sleep(REST.mul_f64(1.0 + random::fraction())).await;
    }
}

impl Lease<'_> {
    /// Milliseconds since the epoch.
    fn clock(&self) -> u64 {
        self.id.clock(clock::now())
    }

    /// Runs one stream until it must be replaced.
    async fn serve(&mut self, transport: Transport) -> io::Result<()> {
        let link = self.link;
        let version = self.version;
        let mut stream = transport.stream;
        let relay = transport.relay;
        let worker = link.to.worker;
        let mut read = BytesMut::new();
        let mut renew = wakes::ticks(timeouts::RENEW_INTERVAL);
        // The last report, as the sidecar knows it: active, waiting and carried calls, and slots.
        let mut reported: Option<(u32, u32, u32, u32)> = None;
        // The time of the next report.
        let mut due: Option<Instant> = None;
        self.until = self.until.map(|_| clock::now() + timeouts::CREDIT_STREAM);
        loop {
            let mut renews = false;
            tokio::select! {
                grant = messages::next(&mut stream, &mut read, GRANT_MAX) => match grant? {
                    Some(grant) => {
                        self.apply(&grant);
                        reported = reported.map(|(active, waiting, carried, slots)| (active, waiting.saturating_sub(grant.credits), carried, slots));
                    }
                    None => return Ok(()),
                },
                () = link.changed.notified() => {
                    if !link.has_orders() && !version.lock().is_urgent(worker) {
                        due = due.or(Some(clock::now() + REPORT_DELAY_MAX));
                        continue;
                    }
                    due = None;
                }
                () = sleep_until(due.unwrap_or_else(clock::now)), if due.is_some() => due = None,
                _ = renew.tick() => {
                    if self.until.is_some_and(|until| until <= clock::now()) {
                        return Err(io::Error::new(io::ErrorKind::TimedOut, "the lease was not renewed"));
                    }
                    if relay.is_some_and(|relay| link.upstream.port.nodes.avoids(relay)) {
                        return Err(io::Error::other("the node that relays it drains or is unresponsive"));
                    }
                    renews = self.needs_renewal();
                }
            }
            let tunnels = link.take_orders();
            let (demand, idle_at) = version.lock().demand(worker, clock::now());
            let waiting = demand.waiting;
            let calls = Some((demand.active, demand.waiting, demand.carried, demand.slots));
            if renews || calls != reported || demand.returned > 0 || !tunnels.is_empty() {
                let sent_ms = self.clock();
                messages::send(
                    &mut stream,
                    &Demand {
                        tunnels,
                        sent_ms,
                        ..demand
                    },
                )
                .await?;
                reported = calls;
            }
            if let Some(node) = idle_at {
                self.recall(node, waiting);
            }
        }
    }

    fn needs_renewal(&self) -> bool {
        let has_calls = |worker: &mut Worker| worker.has_local_calls();
        self.until
            .is_none_or(|until| until < clock::now() + timeouts::IDLE_RENEW_MARGIN)
            || self
                .version
                .lock()
                .worker(self.link.to.worker)
                .is_some_and(has_calls)
    }

    /// Asks another node to return idle credits, which saves the round trip of the sidecar's own request.
    fn recall(&self, node: NodeId, credits: u32) {
        let request = RecallRequest {
            envelope: None,
            version: self.version.id.to_bytes().to_vec().into(),
            worker: self.link.to.worker.to_bytes().to_vec().into(),
            credits,
        };
        let reply = self.peers.recall(node, request, RECALL_TIMEOUT);
        tasks::spawn(tasks::Kind::Worker, "credit-recall", async move {
            drop(reply.await)
        });
    }

    fn apply(&mut self, grant: &Grant) {
        let link = self.link;
        let worker = self.link.to.worker;
        if grant.new_lease && self.until.is_some() {
            link.abort();
        }
        self.until = pool::valid_until(grant, self.id.epoch);
        let affects_choice = self
            .version
            .lock()
            .apply(worker, grant, self.id.epoch, clock::now());
        link.apply(grant);
        if affects_choice {
            self.version.serve(false);
        }
    }
}
