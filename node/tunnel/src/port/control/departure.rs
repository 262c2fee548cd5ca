//! Decides whether the end of a control stream may be the loss of a machine, and records it (O-WRN-4).

use super::{Control, StreamEnd};
use crate::history::Event;
use pontoon_health::Machine;
use pontoon_proto::peer::session_event::Kind;
use pontoon_raft::directory::command::{DrainReason, SidecarHost, WorkerNames};
use std::sync::Arc;

impl Control<'_> {
    pub(super) fn record_departure(&self, end: StreamEnd) {
        let hello = &self.hello;
        let reason = match end {
            // The worker stays.
            StreamEnd::NodeStopping | StreamEnd::Replaced => return,
            StreamEnd::SidecarStopped | StreamEnd::KeyInvalid | StreamEnd::Rejected => None,
            _ if self.is_draining() => None,
            StreamEnd::WorkerDead if self.is_used || self.was_stopped => None,
            StreamEnd::WorkerDead => Some(self.death.as_str()),
            StreamEnd::Unresponsive => Some("its sidecar has stopped responding"),
            StreamEnd::SidecarClosed | StreamEnd::Broken | StreamEnd::SecondHello => {
                Some("its sidecar's connection has closed")
            }
        };
        let models = self.port.directories.models(hello.grant.version);
        let list = models.and_then(|models| models.list(hello.worker)?.clone());
        let machine = Machine::new(
            hello.grant.function,
            hello.grant.version,
            &hello.name,
            &hello.host.name,
            &list,
        );
        self.port
            .health
            .losses()
            .depart(hello.worker, machine, self.received, reason);
    }

    /// Records a pause of the worker's network, which its sidecar reports to one node (O-WHY-2).
    pub(super) fn record_pause(&self, lasted_ms: u64) {
        let worker = WorkerNames {
            id: self.hello.worker,
            name: self.hello.name.as_str().into(),
            host: Some(Arc::new(SidecarHost {
                name: self.hello.host.name.clone(),
                ..SidecarHost::default()
            })),
        };
        let event = Event {
            lasted_ms,
            worker: Some(worker),
            ..Event::new(Kind::Paused)
        };
        self.port.history.publish(&event, None);
        self.port.history.keep(event);
    }

    /// Whether its sidecar or an operator is taking the worker out, or it is being recycled.
    fn is_draining(&self) -> bool {
        let is_set = |reason| self.drains.get(&reason) == Some(&true);
        let is_stopping =
            !self.is_used && (is_set(DrainReason::Sidecar) || is_set(DrainReason::Restart));
        let replica = self.replica();
        let worker = replica
            .as_ref()
            .and_then(|replica| replica.worker(self.hello.worker));
        let reasons = [DrainReason::Operator, DrainReason::Key, DrainReason::Spent];
        is_stopping
            || worker.is_some_and(|worker| reasons.iter().any(|one| worker.draining.contains(one)))
    }
}
