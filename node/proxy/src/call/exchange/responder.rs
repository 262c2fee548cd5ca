//! Sends a response to the client, over HTTP/2 or HTTP/1.1.

use super::body::{self, Sink, Source};
use super::h2_sink::H2Sink;
use super::interim::Interim;
use bytes::Bytes;
use futures::future::BoxFuture;
use h2::Reason;
use h2::RecvStream;
use h2::server::SendResponse;
use http::header::CONTENT_LENGTH;
use http::header::{CONNECTION, HeaderName, UPGRADE};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use pontoon_net::io::pipe;
use pontoon_net::io::pipe::Reader;
use pontoon_proto::head::KEEP_ALIVE;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;

/// An HTTP/1.1 response. If none is sent, the connection is aborted, which is HTTP/1.1's equivalent of a stream reset.
pub(crate) type Reply = Response<Reader>;

/// The destination of a response.
pub(crate) enum Responder {
    /// To an HTTP/2 stream.
    H2(SendResponse<Bytes>),
    /// To an HTTP/1.1 connection.
    H1(Http1),
    /// To a retired process, which has the client's HTTP/1.1 connection.
    Forwarded(Box<Forwarded>),
}

/// The extension of a response that begins a WebSocket in a session.
#[derive(Clone, Copy)]
pub(crate) struct SessionWebSocket;

/// The extension of a response from the active process: whether a pin needs the connection.
#[derive(Clone, Copy)]
pub(crate) struct IsPinned(pub(crate) bool);

/// The HTTP/2 stream on which a retired process waits for an HTTP/1.1 response.
pub(crate) struct Forwarded {
    pub(crate) respond: SendResponse<Bytes>,
    /// The client's bytes after the upgrade, if it has asked for one.
    pub(crate) upgraded: Option<RecvStream>,
    pub(crate) is_pinned: Box<dyn Fn() -> bool + Send + Sync>,
}

impl Forwarded {
    /// The headers for what HTTP/2 can't express.
    const PINNED: HeaderName = HeaderName::from_static("pontoon-pinned");
    const UPGRADE: HeaderName = HeaderName::from_static("pontoon-upgrade");
    const IN_SESSION: HeaderName = HeaderName::from_static("pontoon-in-session");

    /// Prepares a response for the stream, and returns the stream.
    fn encode<B>(&mut self, response: &mut Response<B>) -> &mut SendResponse<Bytes> {
        let extensions = response.extensions();
        let is_pinned = extensions
            .get()
            .map_or_else(&self.is_pinned, |IsPinned(is_pinned)| *is_pinned);
        let is_in_session = extensions.get::<SessionWebSocket>().is_some();
        let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(Self::PINNED, u16::from(is_pinned).into());
        headers.insert(Self::IN_SESSION, u16::from(is_in_session).into());
        headers.remove(Self::UPGRADE);
        headers.remove(CONNECTION);
        if let Some(protocol) = headers.remove(UPGRADE).filter(|_| is_upgrade) {
            headers.insert(Self::UPGRADE, protocol);
            *response.status_mut() = StatusCode::OK;
        }
        &mut self.respond
    }

    /// Restores a response in the retired process.
    pub(super) fn decode(response: &mut Response<()>) {
        let mut is_set = |name| {
            response
                .headers_mut()
                .remove(name)
                .is_some_and(|value| value == "1")
        };
        let is_pinned = is_set(Self::PINNED);
        if is_set(Self::IN_SESSION) {
            response.extensions_mut().insert(SessionWebSocket);
        }
        response.extensions_mut().insert(IsPinned(is_pinned));
        let headers = response.headers_mut();
        if let Some(protocol) = headers.remove(Self::UPGRADE) {
            headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(UPGRADE, protocol);
            *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        }
    }
}

/// An HTTP/1.1 connection that waits for its response.
pub(crate) struct Http1 {
    /// `None` once the response has been sent.
    pub(crate) reply: Option<oneshot::Sender<Reply>>,
    /// Yields the upgraded connection after a 101 response.
    pub(crate) upgrade: Option<OnUpgrade>,
    /// The queue of interim responses; `None` for HTTP/1.0, which doesn't support them.
    pub(crate) interim: Option<Arc<Interim>>,
    /// The `keep-alive` header of the response, if the connection stays open.
    pub(crate) keep_alive: Option<HeaderValue>,
}

/// The client's source and sink, once the upgrade has completed.
pub(crate) type Switched = BoxFuture<'static, Option<(Source, Sink)>>;

impl Responder {
    /// Ready if the client resets the stream or disconnects before it has a response.
    pub(crate) fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<Option<Reason>> {
        match self {
            Responder::H2(respond) => respond.poll_reset(cx).map(Result::ok),
            Responder::Forwarded(forwarded) => forwarded.respond.poll_reset(cx).map(|_| None),
            Responder::H1(Http1 { reply, .. }) => match reply {
                Some(reply) => reply.poll_closed(cx).map(|()| None),
                None => Poll::Pending,
            },
        }
    }

    /// Whether the client has left already.
    pub(crate) fn is_gone(&mut self) -> bool {
        let mut nobody = Context::from_waker(Waker::noop());
        self.poll_reset(&mut nobody).is_ready()
    }

    /// Whether an HTTP/1.1 upgrade is possible.
    pub(crate) fn switches(&self) -> bool {
        match self {
            Responder::H2(_) => false,
            Responder::H1(http1) => http1.upgrade.is_some(),
            Responder::Forwarded(forwarded) => forwarded.upgraded.is_some(),
        }
    }

    /// Sends an interim response, if the client can receive it.
    pub(crate) fn inform(&mut self, mut interim: Response<()>) {
        pontoon_proto::cookies::drop_set_token(interim.headers_mut());
        match self {
            Responder::H2(respond) => {
                let _gone = respond.send_informational(interim);
            }
            Responder::Forwarded(forwarded) => {
                let _gone = forwarded.respond.send_informational(interim);
            }
            // `100 Continue` is sent by the connection itself.
            Responder::H1(Http1 {
                reply: Some(_),
                interim: Some(queue),
                ..
            }) if interim.status() != StatusCode::CONTINUE => queue.send(&interim),
            Responder::H1(_) => {}
        }
    }

    /// Sends `100 Continue` to a client that waits for it before sending the body. An HTTP/1.1 connection sends it by itself.
    pub(crate) fn send_continue(&mut self) {
        let mut interim = Response::new(());
        *interim.status_mut() = StatusCode::CONTINUE;
        self.inform(interim);
    }

    /// Sends the response headers. `ends` is whether they end the stream.
    pub(crate) fn begin(
        &mut self,
        mut head: Response<()>,
        ends: bool,
    ) -> Result<Sink, Option<Reason>> {
        let respond = match self {
            Responder::H2(respond) => respond,
            Responder::Forwarded(forwarded) => forwarded.encode(&mut head),
            Responder::H1(http1) => {
                let (mut writer, reader) = pipe::pipe();
                if ends {
                    writer.finish(None);
                }
                http1.reply(head.map(|()| reader))?;
                return Ok(Sink::Pipe(writer));
            }
        };
        respond
            .send_response(head, ends)
            .map(|stream| Sink::H2(H2Sink::response(stream)))
            .map_err(|error| error.reason())
    }

    /// Sends a complete response. `trailers` follow the body; they are omitted over HTTP/1.1.
    pub(crate) fn send_all(&mut self, response: Response<Bytes>, trailers: Option<HeaderMap>) {
        let (head, body) = response.into_parts();
        let mut head = Response::from_parts(head, ());
        // Errors are ignored: they only mean that the client has disconnected.
        let (respond, trailers) = match self {
            Responder::H1(http1) => {
                let _gone = http1.reply(head.map(|()| pipe::whole(body)));
                return;
            }
            Responder::H2(respond) => (respond, trailers),
            Responder::Forwarded(forwarded) => {
                // HTTP/1.1 would get this header from its codec.
                head.headers_mut()
                    .entry(CONTENT_LENGTH)
                    .or_insert(body.len().into());
                (forwarded.encode(&mut head), None)
            }
        };
        let ends = body.is_empty() && trailers.is_none();
        let Ok(mut stream) = respond.send_response(head, ends) else {
            return;
        };
        if !body.is_empty() {
            let _gone = stream.send_data(body, trailers.is_none());
        }
        if let Some(trailers) = trailers {
            let _gone = stream.send_trailers(trailers);
        }
    }

    /// Sends the response that accepts an upgrade. `body` is the request's body.
    pub(crate) fn switch(
        &mut self,
        head: Response<()>,
        body: Source,
    ) -> Result<Switched, Option<Reason>> {
        match self {
            Responder::H2(_) => {
                let sink = self.begin(head, false)?;
                Ok(Box::pin(std::future::ready(Some((body, sink)))))
            }
            Responder::Forwarded(forwarded) => {
                let source = Source::H2(forwarded.upgraded.take().ok_or(None)?);
                let sink = self.begin(head, false)?;
                Ok(Box::pin(std::future::ready(Some((source, sink)))))
            }
            Responder::H1(http1) => {
                let upgrade = http1.upgrade.take().ok_or(None)?;
                http1.reply(head.map(|()| pipe::whole(Bytes::new())))?;
                Ok(Box::pin(async { upgrade.await.ok().map(body::raw) }))
            }
        }
    }

    /// Resets the stream instead of responding. Returns false for HTTP/1.1, which has no reset: a client retries a call whose
    /// connection closes without a response.
    pub(crate) fn reset(&mut self, reason: Reason) -> bool {
        match self {
            Responder::H2(respond) => {
                respond.send_reset(reason);
                true
            }
            Responder::H1(_) | Responder::Forwarded(_) => false,
        }
    }
}

impl Http1 {
    fn reply(&mut self, mut reply: Reply) -> Result<(), Option<Reason>> {
        let to = self.reply.take().ok_or(None)?;
        // The worker's HTTP version doesn't apply to the client's connection.
        *reply.version_mut() = Version::HTTP_11;
        if let Some(timeout) = self.keep_alive.take()
            && reply.status() != StatusCode::SWITCHING_PROTOCOLS
        {
            reply.headers_mut().insert(KEEP_ALIVE, timeout);
        }
        if !reply.headers().contains_key(CONTENT_LENGTH) {
            // hyper retains the map until the next request, and this one has the capacity that the worker's request needed. A
            // clone has no unused entries, which saves 1.5 KiB for the duration of a stream.
            *reply.headers_mut() = reply.headers().clone();
        }
        to.send(reply).map_err(|_gone| None)
    }
}
