//! Keeps the worker attached to the cluster: opens control streams to the nodes that the [`NodeSelector`] chooses, and
//! handles their failures and rejections.

use super::known_nodes;
use super::outage::OutageLog;
use super::selector::{KnownNode, NodeSelector, Outcome, StreamId};
use super::stream::{self, StreamEnd, StreamEvents};
use super::survey;
use crate::incarnation::WorkerIncarnation;
use crate::options::Settings;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::log::RepeatFilter;
use pontoon_net::{clock, random};
use pontoon_proto::id::WorkerId;
use pontoon_proto::worker::Succession;
use pontoon_proto::worker::refused::Reason;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The delay between consecutive dials, unless a node responds sooner.
const STAGGER: Duration = Duration::from_millis(50);

/// The age at which an attempt with a TCP connection counts as delayed: just before its address would be redialed.
const DELAYED_AFTER: Duration = Duration::from_millis(700);

/// Why a worker is no longer attached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum DetachReason {
    /// The nodes reject this sidecar permanently: its key, its options or its build is wrong, or it was replaced.
    Rejected(Reason, String),
    /// The worker's id can't be used any more.
    Spent(String),
    /// The nodes know the worker's process under this id, which the sidecar should take over.
    Redirected(WorkerId),
    /// The worker has died, and every attached node has been notified.
    DeathReported,
}

/// Whether the same hello may be accepted later, or by another node.
fn is_temporary(reason: Reason) -> bool {
    matches!(reason, Reason::Unavailable | Reason::AttachedHere)
}

/// The node selector, shared by the control streams of a worker.
pub(crate) struct Attachment {
    selector: Mutex<NodeSelector>,
    /// The last list of nodes that a node has sent.
    learned: Mutex<Vec<KnownNode>>,
    started: Instant,
    /// The number of attached nodes.
    attached: watch::Sender<usize>,
    /// The worker's process was attached before under another id, so a rejection is not a mistake in the options.
    was_attached: bool,
    /// The last rejection of each address. A sidecar with a revoked key retries every second.
    rejections: RepeatFilter,
    /// Wakes the survey of other regions.
    survey: Notify,
}

impl StreamEvents for Attachment {
    fn welcomed(&self, stream: StreamId, node: &str) -> bool {
        let new = self.lock().welcomed(stream, node);
        self.count();
        new
    }

    fn learn(&self, nodes: Vec<KnownNode>) {
        self.learned.lock().clone_from(&nodes);
        self.lock().learn(nodes);
        self.count();
        self.survey.notify_one();
    }

    fn lacks_quorum(&self) {
        self.survey.notify_one();
    }

    fn leaving(&self, stream: StreamId) {
        let now = self.now();
        self.lock().leaving(stream, now);
        self.count();
    }

    fn staying(&self, stream: StreamId) {
        self.lock().staying(stream);
        self.count();
    }

    fn set_suspect(&self, stream: StreamId, is_suspect: bool) {
        self.lock().set_suspect(stream, is_suspect);
        self.count();
        self.survey.notify_one();
    }
}

impl Attachment {
    pub(crate) fn new(
        selector: NodeSelector,
        attached: watch::Sender<usize>,
        was_attached: bool,
    ) -> Self {
        Self {
            was_attached,
            selector: Mutex::new(selector),
            learned: Mutex::default(),
            rejections: RepeatFilter::default(),
            survey: Notify::new(),
            started: clock::now(),
            attached,
        }
    }

    /// A selector for the next worker incarnation. It keeps the discovered nodes, because the configured ones may no
    /// longer exist.
    pub(crate) fn successor(&self, settings: &Settings) -> NodeSelector {
        let mut selector = NodeSelector::new(&settings.region, &settings.nodes);
        selector.learn(known_nodes::load(settings));
        selector.learn(self.learned.lock().clone());
        selector
    }

    /// Attaches, and stays attached until the worker has died or the nodes reject it.
    pub(crate) async fn run(&self, incarnation: &Arc<WorkerIncarnation>) -> DetachReason {
        let mut streams = FuturesUnordered::new();
        let mut attached = self.attached.subscribe();
        let mut status = incarnation.status.subscribe();
        let mut welcomed_ever = self.was_attached;
        let mut outage = OutageLog::default();
        let mut is_standby = false;
        let mut survey = Box::pin(survey::run(
            incarnation,
            || self.learned.lock().clone(),
            &self.survey,
        ));
        loop {
            let is_attached = *attached.borrow_and_update() > 0;
            welcomed_ever |= is_attached;
            is_standby &= !is_attached;
            let over = status.borrow_and_update().dead.is_some();
            if over && streams.is_empty() {
                return DetachReason::DeathReported;
            }
            if !over {
                let is_connected = self.lock().is_connected();
                outage.update(is_connected, incarnation);
            }
            let mut pause = self.lock().changes_in(self.now());
            if !over && let Some((address, stream)) = self.dial() {
                pause = Some(STAGGER);
                streams.push(async move {
                    let ended = self.run_stream(&address, stream, incarnation).await;
                    (address, stream, ended)
                });
            }
            {
                let selector = self.lock();
                let mut routes = incarnation.routes();
                routes.attached_through(selector.reached());
                routes.avoid(selector.leavers());
            }
            tokio::select! {
                Some((address, stream, ended)) = streams.next() => {
                    self.ended(&address, stream, &ended, outage);
                    match ended {
                        StreamEnd::Rejected(Reason::WorkerId, text) => {
                            return DetachReason::Spent(format!("the node at {address} rejected its id: {text}"));
                        }
                        StreamEnd::Rejected(Reason::Replaced, text) => return DetachReason::Rejected(Reason::Replaced, text),
                        StreamEnd::Standby if !std::mem::replace(&mut is_standby, true) => {
                            tracing::info!("standing by: another sidecar serves this worker process, and this one takes over when that one exits");
                            incarnation.lock().succession = Succession::Seeking;
                        }
                        StreamEnd::Redirected(id) if !welcomed_ever || is_standby => return DetachReason::Redirected(id),
                        // A rejection after the first attachment is not fatal: open sessions continue.
                        StreamEnd::Rejected(reason, text)
                            if !is_temporary(reason) && !welcomed_ever =>
                        {
                            return DetachReason::Rejected(reason, text);
                        }
                        _ => {}
                    }
                }
                never = &mut survey => match never {},
                _ = attached.changed() => {}
                _ = status.changed() => {}
                Some(()) = OptionFuture::from(pause.map(sleep)) => {}
            }
        }
    }

    async fn run_stream(
        &self,
        address: &str,
        id: StreamId,
        incarnation: &Arc<WorkerIncarnation>,
    ) -> StreamEnd {
        let accepted = AtomicBool::new(false);
        let mut running = pin!(stream::run((address, id), incarnation, self, &accepted));
        if let Ok(ended) = timeout(DELAYED_AFTER, &mut running).await {
            return ended;
        }
        if accepted.load(Ordering::Relaxed) {
            let grace = incarnation.grace();
            self.lock().delayed(id, grace);
        }
        running.await
    }

    fn dial(&self) -> Option<(String, StreamId)> {
        let now = self.now();
        let mut selector = self.lock();
        let address = selector.next(now, random::fraction())?;
        let stream = selector.dialing(&address, now);
        Some((address, stream))
    }

    fn ended(&self, address: &str, stream: StreamId, ended: &StreamEnd, outage: OutageLog) {
        let now = self.now();
        let outcome = match ended {
            _ if self.lock().is_replaced(stream) => Outcome::Unneeded,
            StreamEnd::Unneeded | StreamEnd::Rejected(Reason::AttachedHere, _) => Outcome::Unneeded,
            _ => Outcome::Failed,
        };
        self.lock().ended(stream, outcome, now, random::fraction());
        self.count();
        match ended {
            _ if outcome == Outcome::Unneeded => {
                tracing::debug!(
                    address,
                    "closed: this sidecar needs no connection to that node"
                );
            }
            // Deduplicated, because several dials fail each second during an outage.
            StreamEnd::Lost(cause)
                if outage.is_lost() && !self.rejections.is_new(address, cause) => {}
            StreamEnd::Lost(cause) => tracing::info!(address, cause, "not attached to this node"),
            StreamEnd::Rejected(reason, text) if self.rejections.is_new(address, text) => {
                tracing::warn!(address, reason = %reason.as_str_name(), text, "a node rejected this sidecar");
            }
            StreamEnd::Rejected(..)
            | StreamEnd::Redirected(_)
            | StreamEnd::Standby
            | StreamEnd::DeathReported
            | StreamEnd::Unneeded => {}
        }
    }

    /// Publishes the number of attached nodes, which also makes [`Self::run`] ask the selector again.
    fn count(&self) {
        let attached = self.lock().attached().len();
        self.attached.send_replace(attached);
    }

    fn now(&self) -> Duration {
        clock::now().saturating_duration_since(self.started)
    }

    fn lock(&self) -> MutexGuard<'_, NodeSelector> {
        self.selector.lock()
    }
}
