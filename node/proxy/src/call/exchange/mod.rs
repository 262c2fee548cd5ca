//! Forwards one request and its response between a client and a worker, frame by frame. Each attempt has one of these
//! outcomes:
//!
//! ```text
//! response forwarded completely                     Whole
//! request rejected unprocessed, or never written    Failed { again: true }
//! tunnel broke before the response headers          Failed { again: false }
//! tunnel broke after the response headers           Broken, which gRPC clients get as UNAVAILABLE
//! worker reset the stream                           WorkerReset, forwarded to the client
//! client reset the stream, or disconnected          Cancelled, forwarded to the worker
//! ```
//!
//! [`rest`] delivers the bytes that have arrived before a failure.

pub(crate) mod attempt;
mod batch;
pub(crate) mod body;
mod failover;
pub(crate) mod flow;
pub(crate) mod h2_sink;
mod hand_off;
mod health_report;
pub(crate) mod interim;
pub(crate) mod joined;
mod others;
pub(crate) mod pending_response;
mod queue;
pub(crate) mod responder;
mod rest;
pub(crate) mod stream_error;
mod tokens;
pub(crate) mod upgrade;

pub(super) use pontoon_health::End;

use super::fault;
use super::gates::Gate;
use super::rewrite::grpc_web::GrpcWeb;
use super::rewrite::{cors, headers};
use attempt::Attempt;
use body::{Sink, Source};
use bytes::{Bytes, BytesMut};
use failover::FirstResponse;
use flow::{EarlyEnd, Flow, Stop};
use futures::FutureExt as _;
use futures::future::Either;
use h2::Reason;
use h2::client::SendRequest;
use h2_sink::H2Sink;
use http::header::{CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING};
use http::{HeaderMap, Method, Request, Response, StatusCode};
use pending_response::PendingResponse;
use pontoon_health::WorkerHealth;
use pontoon_llm::{Estimator, TokenReader};
use pontoon_net::grpc::Messages;
use pontoon_net::io::pipe;
use pontoon_net::io::streams::{Share, Streams};
use pontoon_net::memory::{Account, Charge};
use pontoon_peer::relay::AttemptId;
use pontoon_proto::fault::{Code, Fault};
use pontoon_tunnel::{Credit, WorkerStream};
use responder::Responder;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use stream_error::StreamError;
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for the worker's end of stream after the client has received the whole body and left.
const END_OF_STREAM_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a worker that has finished its response may leave an HTTP/1.1 client's request unread. That client's close waits
/// behind the request, so nothing else would release the slot.
const UNREAD_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body without a length gets one if it has at most this many bytes and ends within this time. Many HTTP/1.1 servers,
/// such as Django's and `http.server`, read a chunked body as empty (C-FWD-10).
const MEASURED_MAX: usize = 64 << 10;
const MEASURED_WITHIN: Duration = Duration::from_millis(50);

/// The state of one request and its response, across all attempts.
pub(super) struct Exchange {
    pub(super) responder: Responder,
    /// The request's body, until the first attempt takes it.
    pub(super) body: Option<Source>,
    /// The request direction, from the first attempt on.
    pub(super) up: Option<Flow>,
    /// The response direction, once the response headers have arrived.
    pub(super) down: Option<Flow>,
    /// When the first byte of the response's body was forwarded. Not set for an upgraded connection.
    pub(super) first_data_at: Option<Instant>,
    /// The number of attempts that have begun.
    pub(super) attempts: u32,
    /// The last one.
    pub(super) attempt: Attempt,
    first: Option<Box<FirstResponse>>,
    /// The response ends once these workers are done too.
    pub(super) others: Option<joined::Others>,
    /// The request's share of its connection's window, until `up` takes it.
    pub(super) share: Share,
    /// The memory of the call.
    pub(super) account: Account,
    /// That of `body`.
    waiting: Charge,
    /// Set for a call in a session. While it is closed, the request is read but not forwarded.
    pub(super) gate: Option<Gate>,
    /// The client disconnected without resetting the stream.
    has_client_disconnected: bool,
    /// An operator has ended the call.
    is_aborted: bool,
    /// An attempt has failed after it may have reached the worker.
    maybe_delivered: bool,
    /// A worker has reset an attempt with `REFUSED_STREAM`.
    was_refused: bool,
}

/// The outcome of waiting for the response headers.
pub(super) enum HeadersOutcome {
    Response(Response<Source>),
    Client(Option<Reason>),
    Worker(StreamError),
}

/// The outcome of forwarding both directions.
enum ForwardOutcome {
    Whole,
    Client(Option<Reason>),
    Worker(StreamError),
}

impl Exchange {
    /// Creates the exchange for an accepted request.
    pub(super) fn new(body: Source, responder: Responder, account: Account) -> Self {
        Self {
            waiting: account.charge(0),
            account,
            responder,
            body: Some(body),
            up: None,
            down: None,
            first_data_at: None,
            attempts: 0,
            attempt: Attempt::default(),
            first: None,
            others: None,
            share: Share::default(),
            gate: None,
            has_client_disconnected: false,
            is_aborted: false,
            maybe_delivered: false,
            was_refused: false,
        }
    }

    /// Whether the client's connection can be upgraded.
    pub(super) fn switches(&self) -> bool {
        self.body.as_ref().is_some_and(Source::is_end) && self.responder.switches()
    }

    /// Whether the request may have a body, before its first attempt.
    pub(super) fn has_body(&self) -> bool {
        self.body.as_ref().is_some_and(|body| !body.is_end())
    }

    /// Whether the request has no body, also after an attempt.
    fn is_bodyless(&self) -> bool {
        match (&self.body, &self.up) {
            (Some(body), _) => body.is_end(),
            (None, Some(up)) => up.was_empty(),
            (None, None) => true,
        }
    }

    /// Whether the worker's response headers have been sent to the client.
    pub(super) fn is_answered(&self) -> bool {
        self.down.is_some()
    }

    /// Whether this outcome interrupted the call, so that its client may reconnect for the rest.
    pub(super) fn was_cut(&self, end: &End) -> bool {
        match end {
            End::Whole(_) | End::WorkerReset(_) => false,
            // An explicit reset is deliberate, unlike a disconnect.
            End::Cancelled => self.has_client_disconnected,
            End::Failed { .. } | End::Broken | End::Unsendable(_) => true,
        }
    }

    /// Whether the tunnel of the last attempt was rejected before the worker saw anything.
    pub(super) fn was_rejected(&self) -> bool {
        self.attempt
            .tunnel
            .as_ref()
            .is_some_and(|tunnel| tunnel.delivery.is_rejected())
    }

    /// The worker of the last attempt.
    pub(super) fn worker(&self) -> Option<&Arc<WorkerHealth>> {
        self.attempt.tunnel.as_ref()?.health.get()
    }

    /// Clients take `fault` to mean that no worker has seen the call, and retry. If one may have, it becomes C-ERR-9.
    pub(super) fn unless_delivered(&self, fault: Fault) -> Fault {
        if self.maybe_delivered {
            Fault::WorkerLost
        } else {
            fault
        }
    }

    /// The error of a call that has no attempts left: C-ERR-7 only if none has reached a worker.
    pub(super) fn last_fault(&self) -> Fault {
        if self.maybe_delivered || self.was_refused {
            Fault::WorkerLost
        } else {
            Fault::NoWorkerInTime
        }
    }

    /// The id of the last attempt, if it was speculative.
    pub(super) fn speculative_attempt(&self) -> Option<AttemptId> {
        self.attempt
            .permit
            .as_ref()
            .and(self.attempt.tunnel.as_ref())?
            .delivery
            .attempt
    }

    /// The body bytes forwarded to the worker, and to the client.
    pub(super) fn bytes(&self) -> (u64, u64) {
        let sent = |flow: &Option<Flow>| flow.as_ref().map_or(0, Flow::sent);
        (sent(&self.up), sent(&self.down))
    }

    /// Returns when the client resets the stream or disconnects. For use before the response has begun.
    pub(super) async fn client_leaves(&mut self) {
        let _reset_or_gone = poll_fn(|cx| self.poll_waiting(cx)).await;
    }

    /// Reads ahead while the request waits. Ready if the client resets the stream or disconnects.
    pub(super) fn poll_waiting(&mut self, cx: &mut Context<'_>) -> Poll<Option<Reason>> {
        match (&mut self.body, &mut self.up) {
            (Some(body), _) => {
                let ahead = body.read_ahead(cx);
                self.share.set(ahead, 0);
                self.waiting.set(ahead + body.waiting_bytes());
            }
            (None, Some(up)) => up.read_ahead(cx),
            _ => {}
        }
        self.responder.poll_reset(cx)
    }

    /// Stops counting the bytes that were read ahead, because their next reader does.
    pub(super) fn end_wait(&mut self) {
        self.waiting.set(0);
    }

    /// Gives the request a share of its connection's window, once its caller is authenticated.
    pub(super) fn admit(&mut self, streams: &Streams) {
        if !matches!(self.responder, Responder::H1(_)) && !self.share.is_counted() {
            self.share = streams.add();
        }
    }

    /// Sends a response without a worker. `trailers` follow the body; without them the body ends the stream.
    pub(super) fn answer(&mut self, response: Response<Bytes>, trailers: Option<HeaderMap>) {
        self.responder.send_all(response, trailers);
    }

    /// Whether the request can be retried: no response has begun, and all bytes read so far are still in the replay buffer.
    pub(super) fn can_repeat(&self) -> bool {
        self.down.is_none() && self.up.as_ref().is_none_or(Flow::can_restart)
    }

    /// Sends the request through a tunnel and forwards the response, whose headers `rewrite` adapts for the client. After
    /// [`End::Failed`] the client still waits, for an error response or another attempt.
    #[expect(
        clippy::manual_async_fn,
        reason = "an `async fn` keeps each of its arguments twice"
    )]
    pub(super) fn attempt(
        &mut self,
        mut request: Request<()>,
        stream: WorkerStream,
        mut rewrite: impl FnMut(&mut HeaderMap) + Send,
    ) -> impl Future<Output = End> + Send {
        async move {
            let bodyless = self.is_bodyless();
            self.attempt.head_only = request.method() == Method::HEAD;
            self.attempt.repeats = stream.is_reused() && request.method().is_idempotent();
            let sent = match stream {
                WorkerStream::H2(mut worker, permit) => {
                    let credit = self.attempt.permit.insert(permit).credit();
                    let ready = self.ready(&mut worker).await;
                    let sent = ready.and_then(|()| over_h2(&mut worker, request, bodyless, credit));
                    sent.and_then(|(answer, sink)| self.send_body(sink, bodyless).map(|()| answer))
                }
                WorkerStream::H1(lease) => {
                    let (mut writer, reader) = pipe::pipe();
                    if bodyless {
                        writer.finish(None);
                    }
                    let mut sent = self.send_body(Sink::Pipe(writer), bodyless);
                    if sent.is_ok() && !bodyless && !request.headers().contains_key(CONTENT_LENGTH)
                    {
                        sent = Box::pin(self.frame_body(request.headers_mut())).await;
                    }
                    sent.map(|()| PendingResponse::over_h1(lease, request.map(|()| reader)))
                }
            };
            let head = match sent {
                Ok(mut pending) => match poll_fn(|cx| self.poll_head(cx, &mut pending)).await {
                    // Dropping `pending` would close an HTTP/1.1 tunnel.
                    HeadersOutcome::Client(reason) => {
                        return Box::pin(self.cancel_after_data(reason, false)).await;
                    }
                    head => head,
                },
                Err(end) => return end,
            };
            // The scope keeps the headers out of the future's state.
            let response = {
                let (mut head, body) = match head {
                    HeadersOutcome::Response(answer) => answer.into_parts(),
                    HeadersOutcome::Client(reason) => return self.cancel(reason),
                    HeadersOutcome::Worker(failure) => return self.failed_before_head(failure),
                };
                rewrite(&mut head.headers);
                self.respond(Response::from_parts(head, ()), body)
            };
            response.await
        }
    }

    /// Forwards a worker's response, unless the call is retried because of it.
    fn respond(&mut self, head: Response<()>, body: Source) -> impl Future<Output = End> + Send {
        if self.is_retried(&head) {
            Either::Left(self.keep_response(head, body).boxed())
        } else if let Some(others) = self.others.take() {
            Either::Left(self.respond_with_others(head, body, others).boxed())
        } else {
            Either::Right(self.answered(head, Bytes::new(), body))
        }
    }

    /// Sends the worker's response headers to the client, and forwards the body. `read` is the part of it that was read
    /// already.
    fn answered(
        &mut self,
        head: Response<()>,
        read: Bytes,
        body: Source,
    ) -> impl Future<Output = End> + Send {
        let begun = self.begin_answer(head, read, body);
        async move {
            match begun {
                Ok(status) => self.forward(status).await,
                Err(end) => end,
            }
        }
    }

    fn begin_answer(
        &mut self,
        mut head: Response<()>,
        read: Bytes,
        body: Source,
    ) -> Result<StatusCode, End> {
        let status = head.status();
        let is_grpc = headers::is_grpc(head.headers());
        let web = self
            .attempt
            .handling
            .web
            .filter(|web| web.answers(head.headers_mut()));
        if self.attempt.handling.web.is_some() {
            cors::allow_translated(
                head.headers_mut(),
                self.attempt.handling.web_origin.as_deref(),
            );
        }
        let ends = read.is_empty() && body.is_end();
        let grpc_status = ends.then(|| headers::grpc_status(head.headers())).flatten();
        self.watch_head(status, grpc_status);
        let filter = self.output_filter(&head, ends);
        let tokens = (self.attempt.handling.reads_tokens && status.is_success()).then(|| {
            let mut reader = Box::new(TokenReader::new(
                head.headers(),
                self.attempt.handling.reads_model,
            ));
            reader.observe(&read);
            reader
        });
        self.attempt.has_error_status = !status.is_success();
        let estimator = tokens
            .as_ref()
            .filter(|reader| self.attempt.handling.estimates() && reader.is_readable())
            .map(|_| {
                let mut estimator = Box::new(Estimator::of_response());
                estimator.observe(&read);
                estimator
            });
        let len = if self.attempt.head_only {
            Some(0)
        } else {
            length(&head)
        };
        let early_end = match (web, &self.responder) {
            _ if !is_grpc || len.is_some() => EarlyEnd::Never,
            (Some(_), _) => EarlyEnd::BetweenMessages(Messages::default()),
            (None, Responder::H2(_)) => EarlyEnd::Anywhere,
            (None, Responder::H1(_) | Responder::Forwarded(_)) => EarlyEnd::Never,
        };
        let sink = match self.responder.begin(head, ends) {
            Ok(sink) => sink,
            Err(reason) => return Err(self.cancel(reason)),
        };
        let sink = match web {
            Some(web) => Sink::Web(Box::new(sink), web),
            None => sink,
        };
        let mut down = Flow::new(body, sink, ends, &self.account)
            .expecting(len)
            .ending_early(early_end)
            .prefixed(read)
            .filtered(filter);
        down.tokens = tokens;
        down.estimator = estimator;
        down.note_status(grpc_status);
        if let Some(permit) = &self.attempt.permit {
            down = down.counted(permit.share());
        }
        self.down = Some(down);
        self.first = None;
        self.release_request(len);
        Ok(status)
    }

    /// Waits until the tunnel accepts a request, or the client leaves.
    async fn ready(&mut self, worker: &mut SendRequest<Bytes>) -> Result<(), End> {
        let ready = poll_fn(|cx| {
            if let Poll::Ready(reason) = self.responder.poll_reset(cx) {
                return Poll::Ready(Err(reason));
            }
            match worker.poll_ready(cx) {
                Poll::Pending => self.poll_waiting(cx).map(Err),
                ready => ready.map(Ok),
            }
        });
        match ready.await {
            Err(reason) => Err(self.cancel(reason)),
            Ok(ready) => ready.map_err(|_| End::Failed { again: true }),
        }
    }

    /// Directs the request's body into this sink, from its first byte.
    fn send_body(&mut self, sink: Sink, bodyless: bool) -> Result<(), End> {
        let Some(body) = self.body.take() else {
            let restarted = self
                .up
                .as_mut()
                .is_some_and(|up| up.restart(sink, bodyless));
            return restarted.then_some(()).ok_or(End::Failed { again: false });
        };
        let body = match self.attempt.handling.web {
            Some(GrpcWeb { text: true }) => Source::Text(Box::new(body), BytesMut::new()),
            _ => body,
        };
        self.end_wait();
        let share = std::mem::take(&mut self.share);
        let up = self.up.insert(
            Flow::new(body, sink, bodyless, &self.account)
                .counted(share)
                .keep(),
        );
        up.estimator = self
            .attempt
            .handling
            .estimates()
            .then(|| Box::new(Estimator::of_request()));
        Ok(())
    }

    /// Chooses the HTTP/1.1 framing of a body without a length: a length if it is short and ends soon, otherwise chunks.
    async fn frame_body(&mut self, headers: &mut HeaderMap) -> Result<(), End> {
        let mut length = None;
        if let Some(up) = &mut self.up {
            let buffered = poll_fn(|cx| up.poll_buffered(cx, MEASURED_MAX));
            if let Ok(Err(Stop::Source(failure))) = timeout(MEASURED_WITHIN, buffered).await {
                return Err(self.cancel(failure.reason));
            }
            length = up
                .buffered_length()
                .filter(|length| *length <= MEASURED_MAX);
        }
        match length {
            Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
            // Explicit, because the codec otherwise assumes that a GET has no body.
            None => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
        };
        Ok(())
    }

    /// Forwards both directions until they end.
    pub(super) async fn forward(&mut self, status: StatusCode) -> End {
        let mut listens = true;
        let mut end_timer = None;
        let mut unread_timer = None;
        let is_http1_call = !matches!(self.responder, Responder::H2(_))
            && status != StatusCode::SWITCHING_PROTOCOLS;
        let both = poll_fn(|cx| {
            let carried = self.poll_both(cx, &mut listens);
            if self.first_data_at.is_none()
                && status != StatusCode::SWITCHING_PROTOCOLS
                && self.bytes().1 > 0
            {
                self.first_data_at = Some(pontoon_net::clock::now());
            }
            self.watch_progress();
            if carried.is_pending() && self.down.as_ref().is_some_and(Flow::awaits_only_eof) {
                let wait = end_timer.get_or_insert_with(|| Box::pin(sleep(END_OF_STREAM_TIMEOUT)));
                return wait.as_mut().poll(cx).map(|()| ForwardOutcome::Whole);
            }
            if carried.is_pending()
                && is_http1_call
                && self.down.as_ref().is_some_and(Flow::is_done)
                && let Some(up) = self.up.as_ref().filter(|up| up.has_backlog())
            {
                unread_timer.take_if(|(sent, _)| *sent != up.sent());
                let (_, wait) = unread_timer
                    .get_or_insert_with(|| (up.sent(), Box::pin(sleep(UNREAD_REQUEST_TIMEOUT))));
                return wait.as_mut().poll(cx).map(|()| ForwardOutcome::Whole);
            }
            carried
        });
        match both.await {
            ForwardOutcome::Whole => End::Whole(status),
            ForwardOutcome::Client(reason) => {
                let is_upgraded = status == StatusCode::SWITCHING_PROTOCOLS;
                Box::pin(self.cancel_after_data(reason, is_upgraded)).await
            }
            ForwardOutcome::Worker(failure) => {
                poll_fn(|cx| self.poll_node_stopped(cx)).await;
                self.failed_after_head(failure)
            }
        }
    }

    /// If the node's stop has closed the tunnel, waits until it has closed the client's HTTP/2 connection too. All libraries report
    /// that as UNAVAILABLE, also within a message.
    fn poll_node_stopped(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_stopping = self
            .attempt
            .tunnel
            .as_ref()
            .is_some_and(|tunnel| tunnel.was_stopped());
        match (&mut self.down, &self.responder) {
            (Some(down), Responder::H2(_)) if is_stopping && !down.is_done() => {
                down.poll_sink_closed(cx)
            }
            _ => Poll::Ready(()),
        }
    }

    /// Polls for the response headers, while forwarding the request body and interim responses.
    pub(super) fn poll_head(
        &mut self,
        cx: &mut Context<'_>,
        answer: &mut PendingResponse,
    ) -> Poll<HeadersOutcome> {
        if let Poll::Ready(reason) = self.responder.poll_reset(cx) {
            return Poll::Ready(HeadersOutcome::Client(reason));
        }
        if let Some(up) = &mut self.up
            && let Poll::Ready(Err(Stop::Source(failure))) = up.poll_through(self.gate.as_ref(), cx)
        {
            return Poll::Ready(HeadersOutcome::Client(failure.reason));
        }
        self.watch_progress();
        // A worker that stops reading the request may still respond, so only the response decides the outcome.
        answer
            .poll(cx, |interim| self.responder.inform(interim))
            .map(|answer| match answer {
                Ok(answer) => HeadersOutcome::Response(answer),
                Err(failure) => HeadersOutcome::Worker(failure),
            })
    }

    /// Polls both directions. `listens` is whether the worker still reads the request. It may stop once it has responded,
    /// which is not an error (RFC 9113 8.1).
    fn poll_both(&mut self, cx: &mut Context<'_>, listens: &mut bool) -> Poll<ForwardOutcome> {
        let Some(down) = &mut self.down else {
            return Poll::Ready(ForwardOutcome::Whole);
        };
        match down.poll(cx) {
            Poll::Ready(Err(Stop::Source(failure))) => {
                return Poll::Ready(ForwardOutcome::Worker(failure));
            }
            Poll::Ready(Err(Stop::Sink(reason))) => {
                return Poll::Ready(ForwardOutcome::Client(reason));
            }
            _ => {}
        }
        if let Some(up) = self.up.as_mut().filter(|_| *listens) {
            match up.poll_through(self.gate.as_ref(), cx) {
                // A client that has the whole response need not finish its request.
                Poll::Ready(Err(Stop::Source(_))) if down.is_done() || down.awaits_only_eof() => {
                    *listens = false;
                }
                Poll::Ready(Err(Stop::Source(failure))) => {
                    return Poll::Ready(ForwardOutcome::Client(failure.reason));
                }
                Poll::Ready(Err(Stop::Sink(_))) => *listens = false,
                _ => {}
            }
        }
        // The client may read the response only after it has sent its request.
        if let Some(up) = self.up.as_mut().filter(|_| !*listens && !down.is_done())
            && up.poll_discard(cx).is_ready()
        {
            cx.waker().wake_by_ref();
        }
        let up_is_done = !*listens || self.up.as_ref().is_none_or(Flow::is_done);
        if down.is_done() && up_is_done {
            return Poll::Ready(ForwardOutcome::Whole);
        }
        Poll::Pending
    }

    /// Resets the worker's stream after the client has cancelled or disconnected.
    pub(super) fn cancel(&mut self, reason: Option<Reason>) -> End {
        self.has_client_disconnected = reason.is_none();
        if let Some(up) = &mut self.up {
            up.reset(match reason {
                // Clients shouldn't send either code, and the worker would misinterpret both.
                None | Some(Reason::NO_ERROR | Reason::REFUSED_STREAM) => Reason::CANCEL,
                Some(reason) => reason,
            });
        }
        End::Cancelled
    }

    /// Resets both directions, as far as they have begun.
    pub(super) fn abort(&mut self) -> End {
        self.is_aborted = true;
        if let Some(down) = &mut self.down {
            down.reset(Reason::CANCEL);
        }
        self.cancel(Some(Reason::CANCEL))
    }

    /// Aborts the call and frees its buffers. A gRPC response ends with this message if it can.
    pub(super) fn evict(&mut self, message: &str) -> End {
        self.is_aborted = true;
        if let Some(down) = &mut self.down {
            let mut trailers = HeaderMap::new();
            fault::grpc_status(&mut trailers, Code::ResourceExhausted as u8, message);
            down.discard(Some(trailers));
        }
        let end = self.cancel(Some(Reason::CANCEL));
        if let Some(up) = &mut self.up {
            up.discard(None);
        }
        end
    }

    /// Cancels the worker's stream, and ends the client's in a way that lets it retry if it returns. A request that has been sent,
    /// but has no response yet, still needs one.
    pub(super) fn interrupt(&mut self) -> End {
        if self.attempts == 0 {
            self.responder.reset(Reason::REFUSED_STREAM);
        } else if !self.down.as_ref().is_none_or(Flow::is_done) {
            self.break_response();
        }
        self.cancel(None)
    }

    pub(super) fn failed_before_head(&mut self, failure: StreamError) -> End {
        let refused = failure.reset && failure.reason == Some(Reason::REFUSED_STREAM);
        self.was_refused |= refused;
        self.maybe_delivered |= !(refused || failure.left_out || self.was_rejected());
        match failure.reason {
            Some(Reason::REFUSED_STREAM) if failure.reset => End::Failed { again: true },
            Some(reason) if failure.reset => {
                let reason = for_client(reason);
                if self.responder.reset(reason) {
                    End::WorkerReset(reason)
                } else {
                    End::Failed { again: false }
                }
            }
            _ => End::Failed {
                again: failure.left_out || self.was_rejected() || self.attempt.repeats,
            },
        }
    }
}

/// Sends a request over HTTP/2, and returns its pending response and the sink for its body.
fn over_h2(
    worker: &mut SendRequest<Bytes>,
    request: Request<()>,
    bodyless: bool,
    credit: Credit,
) -> Result<(PendingResponse, Sink), End> {
    match worker.send_request(request, bodyless) {
        Ok((response, stream)) => {
            let sink = Sink::H2(H2Sink::request(stream, credit));
            Ok((PendingResponse::over_h2(response), sink))
        }
        Err(error) if error.reason().is_none() && !error.is_io() => {
            Err(End::Unsendable(Fault::Internal))
        }
        Err(_) => Err(End::Failed { again: true }),
    }
}

/// The length of a response's body, if its status or headers determine it.
fn length(head: &Response<()>) -> Option<usize> {
    match head.status() {
        StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => Some(0),
        _ => head
            .headers()
            .get(CONTENT_LENGTH)?
            .to_str()
            .ok()?
            .parse()
            .ok(),
    }
}

/// Maps a worker's reset code to the one for the client. `NO_ERROR` and `REFUSED_STREAM` are wrong once the worker has seen
/// the request, and would make clients retry the call.
fn for_client(reason: Reason) -> Reason {
    match reason {
        Reason::NO_ERROR | Reason::REFUSED_STREAM => Reason::INTERNAL_ERROR,
        reason => reason,
    }
}
