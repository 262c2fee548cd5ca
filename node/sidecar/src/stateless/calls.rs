//! Lets nodes send calls without a session to this worker, and dials the tunnels for them.
//!
//! A credit allows a node one call in flight. The node holds its credits under a lease, which it must renew.
//!
//! Each node that sends stateless calls has a credit stream, on which it learns how many it may have in flight
//! ([`super::credits`]) and requests tunnels. A tunnel carries any number of calls, in sequence or, over HTTP/2,
//! concurrently; the node counts them.
//!
//! A node's credits and tunnels belong to its lease, which outlives a broken credit stream (K-CRD-1). They return when
//!
//! * the node asks for a new stream: those without a call immediately, the others when their calls end;
//! * it has neither a stream nor a tunnel, so that it can't begin a call;
//! * it has neither renewed the lease nor responded on a tunnel for [`timeouts::RECLAIM_AFTER`]: its tunnels are reset first.
//!   While no other node is reachable either, none could use the credits, and the lease lasts for the grace period.

use super::callers::{Lease, State};
use crate::timeouts;
use futures::future::BoxFuture;
use pontoon_proto::ticket::Ticket;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::incarnation::WorkerIncarnation;
use crate::tunnel::dial::{self, Dialed, NodeConnection, TunnelRequest};
use pontoon_net::{clock, messages, tasks};
use pontoon_proto::connect::printable;
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::{Demand, OpenTunnel};
use std::io;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum length of a node's message, in bytes: it may ask for a tunnel for each of the worker's slots.
const DEMAND_MAX: usize = 8 << 20;

/// How often a renewal is confirmed if there is nothing else to send, in milliseconds of the node's clock.
const CONFIRM_EVERY_MS: u64 = 500;

/// The time after which a renewal is late. Nodes send one every second, or every other second without calls.
const RENEWAL_LATE: Duration = Duration::from_millis(2_500);

/// How often the state of links is checked while a lease waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Handles a node's request for a credit stream under the lease `id`.
pub(crate) fn handle_credit_request(
    incarnation: &Arc<WorkerIncarnation>,
    id: u64,
    request: OpenTunnel,
) {
    let mut state = incarnation.callers.lock();
    if let Some(known) = state.leases.get(&id) {
        // Requests that pass through other nodes may be duplicated and reordered.
        let sent = |request: &OpenTunnel| request.lease.map(|lease| lease.sent_ms);
        if sent(&request) > sent(&known.request.borrow()) {
            known.request.send_replace(request);
        }
        return;
    }
    let (sender, requests) = watch::channel(request);

    let node = Caller {
        incarnation: Arc::clone(incarnation),
        number: state.next_number(),
        lease: id,
        tunnels: TaskTracker::new(),
        reset: incarnation.ended.child_token(),
        renewed: Notify::new(),
    };
    let lease = Lease {
        request: sender,
        tunnels: node.tunnels.clone(),
        reset: node.reset.clone(),
    };
    state.leases.insert(id, lease);
    tasks::spawn(tasks::Kind::Worker, "sidecar-credits", node.run(requests));
}

/// The permission to open a tunnel for stateless calls.
pub(crate) struct CallTunnel {
    incarnation: Arc<WorkerIncarnation>,
    reset: CancellationToken,
    /// Count it as open, for its node and for the worker.
    tokens: [TaskTrackerToken; 2],
}

/// Admits a tunnel under a lease; `None` if that has ended.
pub(crate) fn admit(incarnation: &Arc<WorkerIncarnation>, lease: u64) -> Option<CallTunnel> {
    let state = incarnation.callers.lock();
    let lease = state.leases.get(&lease)?;
    Some(CallTunnel::new(incarnation, &lease.tunnels, &lease.reset))
}

impl CallTunnel {
    fn new(
        incarnation: &Arc<WorkerIncarnation>,
        tunnels: &TaskTracker,
        reset: &CancellationToken,
    ) -> Self {
        Self {
            incarnation: Arc::clone(incarnation),
            reset: reset.child_token(),
            tokens: [tunnels.token(), incarnation.callers.tunnels.token()],
        }
    }

    /// Opens the tunnel, and forwards bytes until it closes or is reset.
    ///
    /// # Errors
    ///
    /// If the tunnel could not be opened.
    pub(crate) async fn run_tunnel(
        self,
        order: &TunnelRequest,
        up: BoxFuture<'_, Result<Dialed<'_>, String>>,
    ) -> Result<(), String> {
        let Self {
            incarnation,
            reset,
            tokens,
        } = self;
        let mut permit = None;
        let up = async {
            if order.unslotted {
                let free =
                    clock::within(timeouts::DIAL, incarnation.callers.unslotted.acquire()).await;
                permit = Some(free.ok_or("too many calls without a slot are in flight")?);
            }
            up.await
        };
        let Some(up) = reset.run_until_cancelled(up).await.transpose()? else {
            return Ok(());
        };
        let closed = || drop((tokens, permit));
        up.forward(&incarnation, order, (None, &reset), closed)
            .await;
        Ok(())
    }
}

/// One node that sends calls.
struct Caller {
    incarnation: Arc<WorkerIncarnation>,
    number: u64,
    /// The id of its lease.
    lease: u64,
    tunnels: TaskTracker,
    /// Resets its tunnels.
    reset: CancellationToken,
    renewed: Notify,
}

impl Caller {
    /// Serves the node's streams, one after the other, until its credits return.
    async fn run(self, mut requests: watch::Receiver<OpenTunnel>) {
        let mut is_new = true;
        loop {
            let request = requests.borrow_and_update().clone();
            self.tunnels.reopen();
            tokio::select! {
                biased;
                () = self.reset.cancelled() => break,
                Ok(()) = requests.changed() => {}
                () = self.serve_until_idle(&request, &mut is_new) => break,
                () = self.expired(&request) => {
                    tracing::warn!(tunnels = self.tunnels.len(), "a node has not renewed its lease: its tunnels are reset, and its credits go to other nodes");
                    break;
                }
            }
        }
        self.update(|state| {
            state.leases.remove(&self.lease);
            state.disconnect(self.number);
            state.credits.suspend(self.number);
        });
        self.reset.cancel();
        self.tunnels.close();
        self.tunnels.wait().await;
        self.update(|state| state.credits.leave(self.number));
    }

    /// Applies `change` to the state, and grants any credits that it has freed.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.incarnation.callers.lock();
        let result = change(&mut state);
        state.settle(self.incarnation.age());
        result
    }

    /// Returns when the node has not renewed the lease in time, and its tunnels are unresponsive too.
    async fn expired(&self, request: &OpenTunnel) {
        let node = Ticket::parse(&request.ticket).map(|ticket| ticket.issuer);
        let mut since = clock::now();
        let mut wait = RENEWAL_LATE;
        loop {
            if clock::within(wait, self.renewed.notified()).await.is_some() {
                since = clock::now();
                wait = RENEWAL_LATE;
                continue;
            }
            // Tunnels resume by themselves, while a new credit stream needs a control stream first.
            let silence = node
                .filter(|_| !self.tunnels.is_empty())
                .and_then(|node| self.incarnation.links.silence_of(node));
            since = silence.map_or(since, |silence| since.max(clock::now() - silence));
            // No node can use the credits of a dead worker, whose last calls may still finish.
            if !self.incarnation.lock().ended
                && since.elapsed() >= timeouts::RECLAIM_AFTER
                && self.incarnation.has_lost_node(since, Duration::ZERO)
            {
                return;
            }
            wait = POLL_INTERVAL;
        }
    }

    /// Waits briefly for the node's suspended tunnels. The calls that it no longer counts end only when those are resumed.
    async fn await_resumes(&self, request: &OpenTunnel) {
        let Some(Ticket { issuer, .. }) = Ticket::parse(&request.ticket) else {
            return;
        };
        let resumed = async {
            while self.incarnation.links.has_suspended(issuer.node) {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _or_late = clock::within(2 * timeouts::REDIAL, resumed).await;
    }

    /// Serves one stream, and then waits for the node's last tunnel.
    async fn serve_until_idle(&self, request: &OpenTunnel, is_new: &mut bool) {
        self.await_resumes(request).await;
        self.update(|state| {
            state.disconnect(self.number);
            let carried = request.lease.map_or(0, |lease| lease.carried);
            state.credits.carry_over(self.number, carried);
        });
        if let Err(error) = self.serve(request, is_new).await {
            let cause = printable(&error.to_string());
            tracing::info!(cause, "a node's credit stream has ended");
        }
        self.update(|state| {
            state.disconnect(self.number);
            state.credits.suspend(self.number);
        });
        self.tunnels.close();
        self.tunnels.wait().await;
    }

    async fn serve(&self, request: &OpenTunnel, is_new: &mut bool) -> io::Result<()> {
        let order = self.order(request).ok_or(io::ErrorKind::InvalidInput)?;
        let NodeConnection {
            stream: mut node,
            read_ahead: mut read,
            ..
        } = dial::dial_node(&self.incarnation, &order)
            .await
            .map_err(io::Error::other)?;
        // The worker's first list of models may lower its slots.
        self.incarnation.model_reads.finished().await;
        let mut status = self.incarnation.status.subscribe();
        let open = status.borrow_and_update().takes_work();
        let filled = self.update(|state| {
            state.credits.set_open(open);
            let filled = state.join(self.number, request.credits);
            if let Some(ticket) = Ticket::parse(&request.ticket) {
                state
                    .credits
                    .identify(self.number, ticket.issuer.node.0.into());
            }
            if let Some(lease) = request.lease {
                state.tell(self.number, |grant| {
                    grant.valid_until_ms = Some(valid_until(lease.sent_ms));
                    grant.new_lease = std::mem::take(is_new);
                });
            }
            filled
        });
        let mut confirmed_ms = 0;
        loop {
            tokio::select! {
                demand = messages::next(&mut node, &mut read, DEMAND_MAX) => match demand? {
                    Some(demand) => self.on_demand(demand, &mut confirmed_ms),
                    None => return Ok(()),
                },
                () = filled.notified() => {
                    let grant = self.incarnation.callers.lock().take(self.number);
                    if let Some(grant) = grant {
                        messages::send(&mut node, &grant).await?;
                    }
                }
                Ok(()) = status.changed() => {
                    let open = status.borrow_and_update().takes_work();
                    self.update(|state| state.credits.set_open(open));
                }
            }
        }
    }

    fn on_demand(&self, demand: Demand, confirmed_ms: &mut u64) {
        self.incarnation.record_contact();
        self.update(|state| {
            state
                .credits
                .apply_demand(self.number, &demand, self.incarnation.age());
            if demand.sent_ms.saturating_sub(*confirmed_ms) >= CONFIRM_EVERY_MS {
                *confirmed_ms = demand.sent_ms;
                self.renewed.notify_one();
                state.tell(self.number, |grant| {
                    grant.valid_until_ms = Some(valid_until(demand.sent_ms))
                });
            }
        });
        for open in &demand.tunnels {
            self.open(open);
        }
    }

    fn order(&self, open: &OpenTunnel) -> Option<TunnelRequest> {
        let id = RequestId::from_slice(&open.request_id)?;
        Some(TunnelRequest {
            slot: None,
            ..TunnelRequest::new(&self.incarnation, id, open)
        })
    }

    /// Dials a tunnel for calls.
    fn open(&self, open: &OpenTunnel) {
        let Some(order) = self.order(open) else {
            return;
        };
        let incarnation = Arc::clone(&self.incarnation);
        let number = self.number;
        let tunnel = CallTunnel::new(&incarnation, &self.tunnels, &self.reset);
        tasks::spawn(tasks::Kind::Worker, "sidecar-call-tunnel", async move {
            let up = Box::pin(dial::dial(&incarnation, &order));
            if let Err(cause) = tunnel.run_tunnel(&order, up).await {
                incarnation.counters.dials_failed.add();
                tracing::warn!(cause, "cannot open a tunnel for calls");
                let mut state = incarnation.callers.lock();
                state.tell(number, |told| told.failed.push(order.ticket));
            }
        });
    }
}

/// The expiry of a lease that was renewed at `sent_ms`. Both are in the node's clock.
fn valid_until(sent_ms: u64) -> u64 {
    sent_ms.saturating_add(timeouts::LEASE.as_millis() as u64)
}
