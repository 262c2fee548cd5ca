//! Reports the outcome and progress of each attempt to its worker's health tracking (C-EJE).

use super::flow::Flow;
use super::{End, Exchange};
use crate::health::{CallFailure, OutputFilter, Watch};
use crate::tunnel::WorkerStream;
use h2::Reason;
use http::{Response, StatusCode};
use std::sync::Arc;

/// The effect of a call on its worker's health.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Counts {
    Nothing,
    Outcome,
    /// Its output is tracked too, so that a stall is detected.
    OutcomeAndOutput,
}

impl Exchange {
    pub(crate) fn begin_attempt(&mut self, stream: &WorkerStream, counts: Counts) {
        let tunnel = self.tunnel.insert(Arc::clone(stream.state()));
        let begin = || Watch::begin(tunnel.health.clone(), counts == Counts::OutcomeAndOutput);
        self.watch = (counts != Counts::Nothing).then(begin);
    }

    /// Reports a failure without waiting for its body, so that the next call can avoid the worker.
    pub(super) fn watch_head(&mut self, status: StatusCode, grpc_status: Option<u8>) {
        if let Some((watch, failure)) = self
            .watch
            .as_mut()
            .zip(CallFailure::of(status.as_u16(), grpc_status))
        {
            watch.fail(failure);
        }
    }

    pub(super) fn output_filter(&self, head: &Response<()>, ends: bool) -> Option<OutputFilter> {
        let counts = !ends
            && head.status().is_success()
            && self.watch.as_ref().is_some_and(Watch::expects_output);
        counts.then(|| OutputFilter::new(head.headers()))
    }

    /// Reports whether the call waits only for its worker, and any output.
    pub(super) fn watch_progress(&mut self) {
        if let Some(watch) = &mut self.watch {
            let is_sent = self.up.as_ref().is_none_or(Flow::is_done);
            watch.set_waiting(is_sent && !self.down.as_ref().is_some_and(Flow::has_backlog));
            if self.down.as_mut().is_some_and(Flow::take_output) {
                watch.output();
            }
        }
    }

    pub(crate) fn end_attempt(&mut self, end: &End) {
        let Some(mut watch) = self.watch.take() else {
            return;
        };
        match end {
            End::Whole(status) => match (
                CallFailure::of(status.as_u16(), self.grpc_status()),
                self.grpc_status(),
            ) {
                (Some(failure), _) => watch.fail(failure),
                (None, None | Some(0)) if status.is_success() => {
                    watch.output();
                    watch.succeed();
                }
                (None, _) => watch.succeed(),
            },
            // Many clients close a stream after its last event, before its end.
            End::Cancelled if self.is_answered() => watch.succeed(),
            End::WorkerReset(
                Reason::CANCEL | Reason::REFUSED_STREAM | Reason::ENHANCE_YOUR_CALM,
            ) => {}
            End::WorkerReset(_) => watch.fail(CallFailure::Reset),
            End::Failed { again: false } | End::Broken
                if !self
                    .tunnel
                    .as_ref()
                    .is_some_and(|tunnel| tunnel.was_ended_here()) =>
            {
                watch.fail(CallFailure::Lost);
            }
            End::Failed { .. } | End::Broken | End::Cancelled | End::Unsendable(_) => {}
        }
    }
}
