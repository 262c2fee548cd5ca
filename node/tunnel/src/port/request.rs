//! Asks a sidecar to dial a tunnel, to resume one, or to end a session. The request goes over its control stream, at this node
//! or at another one where it is attached.

use super::WorkerPort;
use super::sidecars::end_session;
use crate::timeouts::{self, PASS_STAGGER};
use crate::tunnel::{Target, Transport, TunnelError, WorkerRef};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pontoon_net::{clock, random, tasks};
use pontoon_proto::id::{NodeId, RequestId, WorkerId};
use pontoon_proto::peer::PassRequest;
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::node_message::Message;
use pontoon_proto::worker::{NodeMessage, OpenTunnel, PipelinedOpen, ReadModels};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EndReason;
use prost::Message as _;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout_at;
use tokio::time::{Instant, sleep, sleep_until};

/// The pause before the attachments are checked again, and before a node is retried that could not pass a message.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The timeout of a dial that no call waits for.
const BACKGROUND_DIAL: Duration = Duration::from_secs(5);

/// How long one request for a resume is repeated.
const RESUME_REQUEST: Duration = Duration::from_secs(2);

/// The order for a session's tunnel, without ticket and addresses.
pub(crate) fn session_order(target: &Target, returning: bool) -> OpenTunnel {
    OpenTunnel {
        returning,
        request_id: target.id.to_bytes().to_vec().into(),
        generation: target.generation,
        binding_index: target.binding.index,
        slot: target.binding.slot,
        worker_id: target.binding.worker.to_bytes().to_vec().into(),
        ..OpenTunnel::default()
    }
}

impl WorkerPort {
    /// Has a sidecar dial this node. `message` makes the request from `order`, once that has its ticket and addresses.
    pub(crate) async fn request_dial(
        &self,
        id: RequestId,
        to: WorkerRef,
        mut order: OpenTunnel,
        message: fn(OpenTunnel) -> Message,
        within: Duration,
    ) -> Result<Transport, TunnelError> {
        let deadline = clock::now() + within;
        let mut pending = self.tickets.issue(id, to.worker, &mut order)?;
        order.urls = self.dial_addresses(to);
        let message = NodeMessage {
            message: Some(message(order)),
        };
        let error = tokio::select! {
            biased;
            transport = &mut pending.transport => return transport.map_err(|_| TunnelError::NoDial),
            error = self.pass_until_failure(to, &message, deadline) => error,
            () = sleep_until(deadline) => match self.attached_nodes(to) {
                Some(nodes) if !nodes.is_empty() => TunnelError::NoDial,
                _ => TunnelError::NotAttached,
            },
        };
        // The dial that failed may be the second one with this ticket. Then the first one counts.
        if pending.is_presented() {
            pending.wait(RETRY_PAUSE).await
        } else {
            Err(error)
        }
    }

    /// Has a sidecar that is attached here dial a direct tunnel without a session.
    pub(super) async fn request_local_dial(
        &self,
        worker: WorkerId,
        mut order: OpenTunnel,
    ) -> Result<Transport, TunnelError> {
        // A version 4 UUID is never the id of a session.
        let id = RequestId::from_random(random::bytes());
        let mut pending = self.tickets.issue(id, worker, &mut order)?;
        order.worker_id = worker.to_bytes().to_vec().into();
        order.urls = vec![self.identity.address.clone()];

        self.sidecars.send(worker, Message::OpenTunnel(order));
        let round_trip = self.sidecars.round_trip(worker).unwrap_or_default();
        pending
            .wait(timeouts::with_round_trips(BACKGROUND_DIAL, round_trip))
            .await
    }

    /// Asks a sidecar for [`RESUME_REQUEST`] to replace the link with this number. Returns `NoDial` if it has no such tunnel, `Busy`
    /// if the worker has also received nothing of the `pipelined` open, and `NotAttached` if the worker is lost.
    pub(crate) async fn request_resume(
        &self,
        to: WorkerRef,
        secret: &Ticket,
        link_number: u64,
        pipelined: Option<PipelinedOpen>,
    ) -> Option<TunnelError> {
        if self.is_retired() {
            if let Some(result) = self
                .request_resume_by_active(to, secret, link_number, pipelined)
                .await
            {
                return result;
            }
            sleep(RESUME_REQUEST).await;
            return None;
        }
        let order = OpenTunnel {
            ticket: secret.encode(),
            urls: self.dial_addresses(to),
            link_number,
            pipelined,
            ..OpenTunnel::default()
        };
        let message = NodeMessage {
            message: Some(Message::ResumeTunnel(order)),
        };
        let deadline = clock::now() + RESUME_REQUEST;
        timeout_at(deadline, self.pass_until_failure(to, &message, deadline))
            .await
            .ok()
    }

    /// The addresses that a sidecar may dial: this node's, then those of the nodes where it is attached, which relay.
    pub(crate) fn dial_addresses(&self, to: WorkerRef) -> Vec<String> {
        let mut relays = self.attached_nodes(to).unwrap_or_default();
        relays.retain(|node| *node != self.at().node);
        // A tunnel through a draining node would have to move soon.
        relays.sort_by_key(|node| self.nodes.avoids(*node));
        let known = self.directories.nodes();
        let relays = relays
            .into_iter()
            .filter_map(|node| known.iter().find(|known| known.node == u64::from(node.0)));
        let addresses =
            std::iter::once(&self.identity.address).chain(relays.map(|relay| &relay.worker));
        addresses.cloned().collect()
    }

    /// Has a session's sidecar end it. Returns whether the sidecar confirmed that in time; false if the worker is lost.
    pub async fn request_end(&self, target: &Target, reason: EndReason, within: Duration) -> bool {
        let message = Some(end_session(
            target.id,
            target.binding.index,
            Some(reason),
            target.generation,
        ));
        let message = NodeMessage { message };
        let deadline = clock::now() + within;
        let is_confirmed = |outcome| (outcome == Outcome::Passed).then_some(());
        let confirmed = self.pass_until(target.worker(), &message, deadline, is_confirmed);
        matches!(timeout_at(deadline, confirmed).await, Ok(Some(())))
    }

    /// Sends a request for a dial until the dial has failed.
    async fn pass_until_failure(
        &self,
        to: WorkerRef,
        message: &NodeMessage,
        deadline: Instant,
    ) -> TunnelError {
        let failure = |outcome| match outcome {
            Outcome::DialFailed => Some(TunnelError::NoDial),
            Outcome::Busy => Some(TunnelError::Busy),
            Outcome::Releasing => Some(TunnelError::Releasing),
            Outcome::Restoring => Some(TunnelError::Restoring),
            Outcome::RestoreFailed => Some(TunnelError::RestoreFailed),
            _ => None,
        };
        let failure = self.pass_until(to, message, deadline, failure).await;
        failure.unwrap_or(TunnelError::NotAttached)
    }

    /// Sends a message through each node where the sidecar is attached, repeatedly, until an outcome has a `result`. If the sidecar
    /// is attached nowhere, this waits for its return. `None` if the worker is lost.
    ///
    /// Each pass stays open until the deadline, so that any node can report the outcome: at most ten a second, for
    /// [`timeouts::TUNNEL`]. The caller applies that deadline.
    async fn pass_until<T>(
        &self,
        to: WorkerRef,
        message: &NodeMessage,
        deadline: Instant,
        result: fn(Outcome) -> Option<T>,
    ) -> Option<T> {
        let mut passing = FuturesUnordered::new();
        // When each node may be tried again.
        let mut due: BTreeMap<NodeId, Instant> = BTreeMap::new();
        loop {
            let mut nodes = self.attached_nodes(to)?;
            if self.may_be_provisional(to) {
                let unlisted =
                    Vec::from_iter(self.responding_peers().filter(|node| !nodes.contains(node)));
                nodes.extend(unlisted);
            }
            let now = clock::now();
            let is_due = |node: &NodeId| due.get(node).is_none_or(|at| *at <= now);
            let next = nodes
                .into_iter()
                .filter(is_due)
                .min_by_key(|node| due.get(node));
            let mut pause = RETRY_PAUSE;
            if let Some(node) = next {
                due.insert(node, now + timeouts::PASS_RESEND);
                pause = PASS_STAGGER * u32::from(self.can_pass(to.worker, node));
                passing.push(self.pass(to.worker, node, message, deadline));
            }
            tokio::select! {
                Some((node, outcome)) = passing.next() => {
                    if let Some(result) = result(outcome) {
                        return Some(result);
                    }
                    // The sidecar may be moving from one node to another.
                    if outcome != Outcome::Passed {
                        due.insert(node, clock::now() + RETRY_PAUSE);
                    }
                }
                () = sleep(pause) => {}
            }
        }
    }

    /// Whether a sidecar with sessions may have attached at a node that the replica doesn't show.
    fn may_be_provisional(&self, to: WorkerRef) -> bool {
        let has_sessions = |replica: Arc<Directory>| replica.terms(to.worker).is_some();
        self.directories.has_lost_quorum(to.region)
            && self
                .directories
                .replica(to.region)
                .is_some_and(has_sessions)
    }

    /// Whether a sidecar is attached here, or at a node that responds. Without a quorum, the latter may be outdated.
    pub fn can_reach(&self, to: WorkerRef) -> bool {
        let mut nodes = self.attached_nodes(to).into_iter().flatten();
        nodes.any(|node| self.can_pass(to.worker, node))
    }

    /// Asks a sidecar to read its worker's models again. The request may be lost; the next lookup repeats it.
    pub fn request_models(self: &Arc<Self>, to: WorkerRef) {
        let mut nodes = self.attached_nodes(to).into_iter().flatten();
        let Some(node) = nodes.find(|node| self.can_pass(to.worker, *node)) else {
            return;
        };
        let port = Arc::clone(self);
        tasks::spawn(tasks::Kind::Worker, "read-models", async move {
            let message = NodeMessage {
                message: Some(Message::ReadModels(ReadModels {})),
            };
            let deadline = clock::now() + BACKGROUND_DIAL;
            port.pass(to.worker, node, &message, deadline).await;
        });
    }

    /// Whether a node where a sidecar is attached can probably pass it a message now, so that it is tried alone at first.
    fn can_pass(&self, worker: WorkerId, node: NodeId) -> bool {
        if node == self.at().node {
            self.sidecars.is_welcomed(worker)
        } else {
            self.nodes.responds(node)
        }
    }

    /// Passes a message to a sidecar that is attached here, as [`super::Sidecars::pass`] does. An empty one is a request for this
    /// node to propose the attach again.
    pub async fn pass_here(
        &self,
        worker: WorkerId,
        message: NodeMessage,
        confirm: Option<Duration>,
    ) -> Outcome {
        match &message.message {
            None if self.attach_again(worker) => Outcome::Passed,
            None => Outcome::NotAttached,
            // The majority may have lost this worker, and given the name to another session (C-NAM-3b).
            Some(Message::OpenTunnel(order) | Message::OpenWithoutQuorum(order))
                if self.sidecars.is_provisional(worker) && !self.is_unnamed(order) =>
            {
                Outcome::NotAttached
            }
            Some(_) => self.sidecars.pass(worker, message, confirm).await,
        }
    }

    /// Whether the local replica shows that an order's session has no name.
    fn is_unnamed(&self, order: &OpenTunnel) -> bool {
        let check = || {
            let id = RequestId::from_slice(&order.request_id)?;
            let replica = self.directories.replica(id.region()?)?;
            Some(replica.session(id).is_some() && replica.name_of(id).is_none())
        };
        check().unwrap_or(false)
    }

    /// The other nodes that have responded to their last pings.
    pub(super) fn responding_peers(&self) -> impl Iterator<Item = NodeId> {
        let nodes = self.directories.nodes().into_iter();
        let nodes = nodes.filter_map(|known| Some(NodeId(known.node.try_into().ok()?)));
        nodes.filter(|node| *node != self.at().node && self.nodes.responds(*node))
    }

    pub(super) async fn pass(
        &self,
        worker: WorkerId,
        node: NodeId,
        message: &NodeMessage,
        deadline: Instant,
    ) -> (NodeId, Outcome) {
        if self.is_retired() {
            return (node, Outcome::NotAttached);
        }
        let left = deadline.saturating_duration_since(clock::now());
        if node == self.at().node {
            let passed = self.pass_here(worker, message.clone(), Some(left));
            return (node, passed.await);
        }
        let request = PassRequest {
            envelope: None,
            worker: worker.to_bytes().to_vec().into(),
            message: message.encode_to_vec().into(),
            wait_ms: left.as_millis() as u64,
        };
        match self.nodes.pass(node, request, left).await {
            Ok(reply) => (node, reply.outcome()),
            Err(error) => {
                tracing::debug!(%error, "cannot forward a message to the node that a sidecar is attached to");
                (node, Outcome::NotAttached)
            }
        }
    }

    /// The nodes where a sidecar is attached, this one first; `None` if the worker is lost or unknown.
    fn attached_nodes(&self, to: WorkerRef) -> Option<Vec<NodeId>> {
        let here = self.at().node;
        let mut nodes = Vec::from_iter(self.sidecars.is_attached(to.worker).then_some(here));
        if let Some(directory) = self.directory_of(to)
            && let Some(worker) = directory.worker(to.worker)
        {
            let attached = directory.attached(worker).map(|at| at.node);
            nodes.extend(attached.filter(|node| *node != here));
        } else if nodes.is_empty() {
            return None;
        }
        Some(nodes)
    }
}
