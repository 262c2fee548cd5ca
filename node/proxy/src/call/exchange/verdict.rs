//! Reports the outcome and progress of each attempt to its worker's health tracking (C-EJE).

use super::flow::Flow;
use super::{End, Exchange};
use crate::health::{CallFailure, Outcome, OutputFilter, Watch, Watched};
use crate::tunnel::WorkerStream;
use h2::Reason;
use http::{Response, StatusCode};
use std::sync::Arc;

impl Exchange {
    /// Without `watched`, the attempt has no effect on its worker's health.
    pub(crate) fn begin_attempt(&mut self, stream: &WorkerStream, watched: Option<Watched>) {
        self.attempts += 1;
        let tunnel = self.tunnel.insert(Arc::clone(stream.state()));
        self.watch = watched.map(|call| Watch::begin(tunnel.health.clone(), call));
    }

    /// Reports an error without waiting for its body, so that the next call can avoid the worker.
    pub(super) fn watch_head(&mut self, status: StatusCode, grpc_status: Option<u8>) {
        let outcome = outcome_of(status, grpc_status);
        if let Some(watch) = self
            .watch
            .as_mut()
            .filter(|_| outcome != Outcome::Succeeded)
        {
            watch.end(outcome);
        }
    }

    pub(super) fn output_filter(&self, head: &Response<()>, ends: bool) -> Option<OutputFilter> {
        let counts = !ends && self.watch.as_ref().is_some_and(Watch::expects_output);
        counts.then(|| OutputFilter::new(head.headers()))
    }

    /// Reports any output, and whether the call waits only for its worker.
    pub(super) fn watch_progress(&mut self) {
        let Some(watch) = &mut self.watch else {
            return;
        };
        if let Some(filter) = self.down.as_mut().and_then(Flow::output) {
            if filter.has_content() {
                watch.content();
            }
            if filter.take() {
                watch.output();
            }
        }
        let is_sent = |up: &Flow| up.is_done() || (watch.awaits_first_message() && up.sent() > 0);
        let is_sent = self.up.as_ref().is_none_or(is_sent);
        watch.set_waiting(is_sent && !self.down.as_ref().is_some_and(Flow::has_backlog));
    }

    pub(crate) fn end_attempt(&mut self, end: &End) {
        let Some(mut watch) = self.watch.take() else {
            return;
        };
        let was_ended_here = || {
            self.tunnel
                .as_ref()
                .is_some_and(|tunnel| tunnel.was_ended_here())
        };
        watch.end(match end {
            End::Whole(status) => outcome_of(*status, self.grpc_status()),
            End::Cancelled if self.is_answered() => Outcome::Left,
            End::WorkerReset(
                Reason::CANCEL | Reason::REFUSED_STREAM | Reason::ENHANCE_YOUR_CALM,
            ) => Outcome::Unknown,
            End::WorkerReset(_) => Outcome::Failed(CallFailure::Reset),
            End::Failed { again: false } | End::Broken if !was_ended_here() => {
                Outcome::Failed(CallFailure::Lost)
            }
            End::Failed { .. } | End::Broken | End::Cancelled | End::Unsendable(_) => {
                Outcome::Unknown
            }
        });
        self.has_stalled = watch.has_stalled();
    }
}

/// A broken engine still validates requests, so a rejection is no success.
fn outcome_of(status: StatusCode, grpc_status: Option<u8>) -> Outcome {
    match (CallFailure::of(status.as_u16(), grpc_status), grpc_status) {
        (Some(failure), _) => Outcome::Failed(failure),
        (None, None | Some(0)) if status.as_u16() < 400 => Outcome::Succeeded,
        (None, _) => Outcome::Unknown,
    }
}
