//! Issues tickets, and hands the stream of a valid CONNECT to the task that waits for it.
//!
//! One lock guards a ticket and its waiter, so a CONNECT is either valid and handed over, or rejected.

use super::resumes::Resumes;
use crate::metrics::Metrics;
use crate::tunnel::{Transport, TunnelError};
use parking_lot::Mutex;
use pontoon_net::{clock, random};
use pontoon_proto::id::{NodeBoot, RequestId, WorkerId};
use pontoon_proto::ticket::{Presented, Refusal, Table, Ticket};
use pontoon_proto::worker::OpenTunnel;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The outstanding tickets of this process.
pub(crate) struct Tickets {
    started: Instant,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
    pub resumes: Resumes,
}

struct State {
    table: Table,
    waiters: BTreeMap<[u8; 16], oneshot::Sender<Transport>>,
}

/// Waits for one CONNECT. Dropping it revokes the ticket.
pub(crate) struct PendingDial<'a> {
    pub(crate) ticket: Ticket,
    pub transport: oneshot::Receiver<Transport>,
    tickets: &'a Tickets,
}

impl PendingDial<'_> {
    pub(crate) async fn wait(&mut self, within: Duration) -> Result<Transport, TunnelError> {
        let transport = timeout(within, &mut self.transport).await;
        transport
            .ok()
            .and_then(Result::ok)
            .ok_or(TunnelError::NoDial)
    }

    /// Whether a valid CONNECT has presented the ticket, so that its stream has arrived or is about to.
    pub(super) fn is_presented(&self) -> bool {
        let state = self.tickets.state.lock();
        !state.waiters.contains_key(&self.ticket.nonce)
    }
}

impl Drop for PendingDial<'_> {
    fn drop(&mut self) {
        self.tickets.revoke(&self.ticket);
    }
}

impl Tickets {
    pub(super) fn new(at: NodeBoot, metrics: Arc<Metrics>) -> Self {
        let table = Table::new(at);
        let waiters = BTreeMap::new();
        Self {
            started: clock::now(),
            metrics,
            state: Mutex::new(State { table, waiters }),
            resumes: Resumes::default(),
        }
    }

    /// This node has a new boot epoch.
    pub(super) fn set_boot(&self, at: NodeBoot) {
        self.state.lock().table.rise(at);
    }

    /// Issues a ticket, and writes it and the id into `order`.
    pub(crate) fn issue(
        &self,
        id: RequestId,
        worker: WorkerId,
        order: &mut OpenTunnel,
    ) -> Result<PendingDial<'_>, TunnelError> {
        let (sender, transport) = oneshot::channel();
        let mut state = self.state.lock();
        let ticket = state
            .table
            .mint(self.started.elapsed(), random::bytes(), id, worker);
        let ticket = ticket.ok_or(TunnelError::Full)?;
        state.waiters.insert(ticket.nonce, sender);
        drop(state);
        self.metrics.worker_token_issued.add();
        order.request_id = id.to_bytes().to_vec().into();
        order.ticket = ticket.encode();
        Ok(PendingDial {
            ticket,
            transport,
            tickets: self,
        })
    }

    /// Revokes a ticket that has not been presented, which fails its dial.
    pub(crate) fn revoke(&self, ticket: &Ticket) {
        let mut state = self.state.lock();
        if state.waiters.remove(&ticket.nonce).is_some() {
            state.table.cancel(ticket);
        }
    }

    /// Validates the ticket of a CONNECT. A valid one is used up, and yields its waiter. The secret of a running tunnel
    /// counts too.
    pub(super) fn present(
        &self,
        ticket: &str,
        id: RequestId,
        worker: Option<WorkerId>,
    ) -> Result<oneshot::Sender<Transport>, Refusal> {
        let Some(ticket) = Ticket::parse(ticket) else {
            self.metrics.connected(Refusal::Unknown.label(), None);
            return Err(Refusal::Unknown);
        };
        if let Some(waiter) = self.resumes.present(ticket) {
            return Ok(waiter);
        }
        let presented = Presented { ticket, id, worker };
        let mut state = self.state.lock();
        let checked = state.table.present(self.started.elapsed(), &presented);
        let waiter = checked
            .verdict
            .and_then(|()| state.waiters.remove(&ticket.nonce).ok_or(Refusal::Unknown));
        drop(state);
        let result = waiter.as_ref().map_or_else(|r| r.label(), |_| "ok");
        self.metrics.connected(result, checked.age);
        waiter
    }
}
