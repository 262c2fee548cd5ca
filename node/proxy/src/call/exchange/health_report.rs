//! Reports the outcome and progress of each attempt to its worker's health tracking (C-EJE).

use super::attempt::{Attempt, Handling};
use super::flow::Flow;
use super::{End, Exchange};
use pontoon_health::{Facts, Outcome, OutputFilter, Watch, Watched};
use pontoon_llm::ErrorEvent;
use pontoon_tunnel::WorkerStream;

use http::{Response, StatusCode};
use std::sync::Arc;

impl Exchange {
    /// Without `watched`, the attempt has no effect on its worker's health.
    pub(crate) fn begin_attempt(
        &mut self,
        stream: &WorkerStream,
        handling: Handling,
        watched: Option<Watched>,
    ) {
        let tunnel = Arc::clone(stream.state());
        self.attempts += 1;
        self.attempt = Attempt {
            handling,
            watch: watched.map(|call| Watch::begin(tunnel.health.clone(), call)),
            tunnel: Some(tunnel),
            ..Attempt::default()
        };
    }

    /// The facts about the last attempt that decide its outcome.
    pub(crate) fn facts(&self) -> Facts {
        let down = self.down.as_ref();
        let tokens = down
            .and_then(|down| down.tokens.as_ref())
            .filter(|_| self.attempt.handling.runs_model);
        Facts {
            grpc_status: down.and_then(Flow::grpc_status),
            error_event: tokens.and_then(|reader| reader.error_event()),
            is_keyless_run: self.attempt.handling.runs_model && !self.attempt.handling.has_own_key,
            was_closed_here: self
                .attempt
                .tunnel
                .as_ref()
                .is_some_and(|tunnel| tunnel.was_ended_here()),
            is_client_gone: self
                .attempt
                .tunnel
                .as_ref()
                .is_some_and(|tunnel| tunnel.is_held()),
            has_stalled: self.attempt.has_stalled,
            is_ended_by_operator: self.is_aborted
                || !down.is_some_and(Flow::is_done)
                    && self
                        .attempt
                        .tunnel
                        .as_ref()
                        .is_some_and(|tunnel| tunnel.was_ended_by_operator()),
            unserved_wait: None,
        }
    }

    /// The outcome of an attempt whose response ends with these headers.
    pub(super) fn outcome_of_head(&self, status: StatusCode, grpc_status: Option<u8>) -> Outcome {
        Outcome::of_attempt(
            &End::Whole(status),
            Facts {
                grpc_status,
                ..self.facts()
            },
        )
    }

    /// Reports an error without waiting for its body, so that the next call can avoid the worker.
    pub(super) fn watch_head(&mut self, status: StatusCode, grpc_status: Option<u8>) {
        let outcome = self.outcome_of_head(status, grpc_status);
        match &mut self.attempt.watch {
            Some(watch) if outcome == Outcome::Succeeded => watch.responded(),
            Some(watch) => watch.end(outcome),
            None => {}
        }
    }

    pub(super) fn output_filter(&self, head: &Response<()>, ends: bool) -> Option<OutputFilter> {
        let counts = !ends
            && self
                .attempt
                .watch
                .as_ref()
                .is_some_and(Watch::expects_output);
        counts.then(|| OutputFilter::new(head.headers()))
    }

    /// Reports any output, and whether the call waits only for its worker.
    pub(super) fn watch_progress(&mut self) {
        let Some(watch) = &mut self.attempt.watch else {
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
        let Some(mut watch) = self.attempt.watch.take() else {
            return;
        };
        let facts = self.facts();
        if facts.error_event == Some(ErrorEvent::Doubtful) {
            watch.doubt();
        }
        watch.end(Outcome::of_attempt(end, facts));
        self.attempt.has_stalled = watch.has_stalled();
    }
}
