//! The client's side of an exchange: where its answer goes, over either HTTP.

use super::body::{self, Sink, Source};
use super::interim::Interim;
use crate::io::pipe::{self, Reader};
use bytes::Bytes;
use futures::future::BoxFuture;
use h2::Reason;
use h2::server::SendResponse;
use http::header::CONTENT_LENGTH;
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use pontoon_proto::head::KEEP_ALIVE;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;

/// An HTTP/1.1 answer; without one the connection is cut, which is how HTTP/1.1 resets a stream.
pub(crate) type Reply = Response<Reader>;

/// Where the answer goes.
pub(crate) enum Responder {
    /// To an HTTP/2 stream.
    H2(SendResponse<Bytes>),
    /// To an HTTP/1.1 connection.
    H1(Http1),
}

/// An HTTP/1.1 connection that waits for its answer.
pub(crate) struct Http1 {
    /// Gone once it has the answer.
    pub(crate) reply: Option<oneshot::Sender<Reply>>,
    /// What the connection becomes when the answer is 101.
    pub(crate) upgrade: Option<OnUpgrade>,
    /// Takes interim answers; none for HTTP/1.0, which has none.
    pub(crate) interim: Option<Arc<Interim>>,
    /// The `keep-alive` header of the response, if the connection stays open.
    pub(crate) keep_alive: Option<HeaderValue>,
}

/// Both ends of an upgraded exchange at the client, once the upgrade is through.
pub(crate) type Switched = BoxFuture<'static, Option<(Source, Sink)>>;

impl Responder {
    /// Ready when the client reset the stream or left, while it has no answer.
    pub(crate) fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<Option<Reason>> {
        match self {
            Responder::H2(respond) => respond.poll_reset(cx).map(Result::ok),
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
        matches!(self, Responder::H1(http1) if http1.upgrade.is_some())
    }

    /// An interim answer; worth nothing to a client that doesn't take it.
    pub(crate) fn inform(&mut self, mut interim: Response<()>) {
        pontoon_proto::cookies::drop_set_token(interim.headers_mut());
        match self {
            Responder::H2(respond) => {
                let _gone = respond.send_informational(interim);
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

    /// The client waits for `100 Continue` before it sends the request's body. Over HTTP/1.1 the connection says it.
    pub(crate) fn send_continue(&mut self) {
        let mut interim = Response::new(());
        *interim.status_mut() = StatusCode::CONTINUE;
        self.inform(interim);
    }

    /// Begins the answer. `ends` is whether the head is all of it.
    pub(crate) fn begin(&mut self, head: Response<()>, ends: bool) -> Result<Sink, Option<Reason>> {
        match self {
            Responder::H2(respond) => respond
                .send_response(head, ends)
                .map(Sink::answer)
                .map_err(|error| error.reason()),
            Responder::H1(http1) => {
                let (mut writer, reader) = pipe::pipe();
                if ends {
                    writer.finish(None);
                }
                http1.reply(head.map(|()| reader))?;
                Ok(Sink::Pipe(writer))
            }
        }
    }

    /// Gives the whole answer. `trailers` follow the body; HTTP/1.1 goes without them.
    pub(crate) fn send_all(&mut self, response: Response<Bytes>, trailers: Option<HeaderMap>) {
        let (head, body) = response.into_parts();
        // Whatever fails here fails because the client is gone: nobody is left to tell.
        match self {
            Responder::H1(http1) => {
                let _gone = http1.reply(Response::from_parts(head, pipe::whole(body)));
            }
            Responder::H2(respond) => {
                let ends = body.is_empty() && trailers.is_none();
                let head = Response::from_parts(head, ());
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
        }
    }

    /// Answers that the exchange is upgraded. `body` is the request's own.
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
            Responder::H1(http1) => {
                let upgrade = http1.upgrade.take().ok_or(None)?;
                http1.reply(head.map(|()| pipe::whole(Bytes::new())))?;
                Ok(Box::pin(async { upgrade.await.ok().map(body::raw) }))
            }
        }
    }

    /// Resets the stream instead of an answer; false over HTTP/1.1, which has no reset: a client repeats a
    /// call whose connection closes without a word.
    pub(crate) fn reset(&mut self, reason: Reason) -> bool {
        match self {
            Responder::H2(respond) => {
                respond.send_reset(reason);
                true
            }
            Responder::H1(_) => false,
        }
    }
}

impl Http1 {
    fn reply(&mut self, mut reply: Reply) -> Result<(), Option<Reason>> {
        let to = self.reply.take().ok_or(None)?;
        // What a worker speaks is its own matter.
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
