//! Runs an exchange with the node's active process in place of a worker.

use super::attempt::Attempt;
use super::body::{Sink, Source};
use super::flow::Flow;
use super::h2_sink::H2Sink;
use super::pending_response::PendingResponse;
use super::responder::{Forwarded, Responder};
use super::{End, Exchange, HeadersOutcome};
use crate::call::gates::Gate;
use bytes::Bytes;
use h2::client::SendRequest;
use http::{Request, Response, StatusCode};
use pontoon_proto::fault::Fault;
use std::future::poll_fn;

impl Exchange {
    /// Whether another process could repeat the request exactly as the client has sent it.
    pub(crate) fn can_hand_off(&self) -> bool {
        self.can_repeat()
            && self.others.is_none()
            && self.first.is_none()
            && !self.attempt.handling.web.is_some_and(|web| web.text)
    }

    /// Sends the request, and forwards the response unchanged. Returns whether the client has left before it.
    ///
    /// # Errors
    /// If the client still waits for a response.
    pub(crate) async fn hand_off(
        &mut self,
        mut active: SendRequest<Bytes>,
        request: Request<()>,
        is_upgrade: bool,
        gate: Gate,
    ) -> Result<bool, Fault> {
        self.attempts = 1;
        self.attempt = Attempt::default();
        self.gate = Some(gate);
        self.attempt.head_only = request.method() == http::Method::HEAD;
        let bodyless = self.is_bodyless() && !is_upgrade;
        let (response, stream) = active
            .send_request(request, bodyless)
            .map_err(|_| Fault::Draining)?;
        let mut sink = Some(Sink::H2(H2Sink::response(stream)));
        if let Some(sink) = sink.take_if(|_| !is_upgrade) {
            self.send_body(sink, bodyless)
                .map_err(|_| Fault::Internal)?;
            self.up.iter_mut().for_each(Flow::stop_buffering);
        }
        let mut pending = PendingResponse::over_h2(response);
        let (head, body) = match poll_fn(|cx| self.poll_head(cx, &mut pending)).await {
            HeadersOutcome::Response(response) => response.into_parts(),
            HeadersOutcome::Client(reason) => {
                self.cancel_after_data(reason, false).await;
                return Ok(true);
            }
            HeadersOutcome::Worker(failure) => {
                let reason = failure.reason.filter(|_| failure.reset);
                return reason
                    .is_some_and(|reason| self.responder.reset(reason))
                    .then_some(false)
                    .ok_or(Fault::WorkerLost);
            }
        };
        let mut head = Response::from_parts(head, ());
        if !matches!(self.responder, Responder::H2(_)) {
            Forwarded::decode(&mut head);
        }
        match sink {
            Some(sink) if head.status() == StatusCode::SWITCHING_PROTOCOLS => {
                self.switch_to(head, body, sink).await
            }
            // A stream that is dropped before its end would be reset.
            mut unused => {
                let _or_closed = unused.as_mut().map(|sink| sink.finish(None));
                self.answered(head, Bytes::new(), body).await
            }
        };
        Ok(false)
    }

    async fn switch_to(&mut self, head: Response<()>, from_active: Source, to_active: Sink) -> End {
        let client = match self
            .responder
            .switch(head, Source::Buffered(Bytes::new(), None))
        {
            Ok(client) => client.await,
            Err(_) => None,
        };
        let Some((from_client, to_client)) = client else {
            return self.cancel(None);
        };
        self.body = None;
        self.up
            .insert(Flow::new(from_client, to_active, false, &self.account))
            .stop_buffering();
        self.down = Some(Flow::new(from_active, to_client, false, &self.account));
        self.forward(StatusCode::SWITCHING_PROTOCOLS).await
    }
}
