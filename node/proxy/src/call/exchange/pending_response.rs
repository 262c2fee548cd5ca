//! Waits for a worker's response over HTTP/2 or HTTP/1.1: first any interim (1xx) responses, then the final headers.

use super::body::Source;
use super::stream_error::StreamError;
use crate::call::rewrite::request_head;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use h2::client::ResponseFuture;
use http::{Request, Response, StatusCode};
use hyper::ext::on_informational;
use parking_lot::Mutex;
use pontoon_net::io::pipe;
use pontoon_net::io::pipe::Reader;
use pontoon_tunnel::{Lease, StreamPermit, WorkerStream};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The maximum number of interim responses that are forwarded from an HTTP/2 worker, or queued from an HTTP/1.1 worker. More
/// are dropped, as HTTP allows: they have no flow control, and would accumulate for a client that doesn't read.
const INTERIM_MAX: usize = 8;

/// A response whose final headers have not arrived yet.
pub(crate) enum PendingResponse {
    H2(OverH2),
    H1(OverH1),
}

pub(crate) struct OverH2 {
    response: ResponseFuture,
    /// No more interim responses can arrive.
    all_interim: bool,
    /// The number of interim responses received.
    interim: usize,
}

pub(crate) struct OverH1 {
    response: BoxFuture<'static, Result<Response<Source>, StreamError>>,
    interim: mpsc::Receiver<Response<()>>,
}

impl PendingResponse {
    /// The response to a request that was sent over HTTP/2.
    pub(crate) fn over_h2(response: ResponseFuture) -> Self {
        PendingResponse::H2(OverH2 {
            response,
            all_interim: false,
            interim: 0,
        })
    }

    /// Sends a request over HTTP/1.1. The tunnel is released when the response's body is dropped.
    pub(crate) fn over_h1(mut lease: Lease, mut request: Request<Reader>) -> Self {
        // Tokio's channel would allocate 4 KiB for each call. This one has one extra slot per sender.
        let (sender, interim) = mpsc::channel(INTERIM_MAX - 1);
        let sender = Mutex::new(sender);
        on_informational(&mut request, move |interim| {
            let mut response = Response::new(());
            *response.status_mut() = interim.status();
            *response.headers_mut() = interim.headers().clone();
            let _too_many = sender.lock().try_send(response);
        });
        let response = async move {
            let Some(response) = lease.send(request) else {
                return Err(StreamError::untouched());
            };
            match response.await.inspect_err(|_| lease.note_close()) {
                Ok(answer) => {
                    lease.note_keep_alive(answer.headers());
                    Ok(answer.map(|body| Source::message(body, Some(lease))))
                }
                // hyper returns the request if none of it was written.
                Err(error) if error.message().is_some() => Err(StreamError::untouched()),
                Err(_broken) if lease.is_undelivered() => Err(StreamError::untouched()),
                Err(_broken) => Err(StreamError::default()),
            }
        };
        PendingResponse::H1(OverH1 {
            response: Box::pin(response),
            interim,
        })
    }

    /// Polls for the final response. Interim responses are passed to `inform`.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut inform: impl FnMut(Response<()>),
    ) -> Poll<Result<Response<Source>, StreamError>> {
        match self {
            // The future discards interim responses, so it is polled only after the last one.
            PendingResponse::H2(over) => {
                while !over.all_interim {
                    match ready!(over.response.poll_informational(cx)) {
                        Some(Ok(interim)) => {
                            over.interim += 1;
                            if over.interim <= INTERIM_MAX {
                                inform(interim);
                            }
                        }
                        Some(Err(error)) => return Poll::Ready(Err(error.into())),
                        None => over.all_interim = true,
                    }
                }
                let answer = ready!(Pin::new(&mut over.response).poll(cx));
                Poll::Ready(match answer {
                    Ok(answer) => Ok(answer.map(Source::H2)),
                    Err(error) => Err(error.into()),
                })
            }
            PendingResponse::H1(over) => {
                let answer = over.response.as_mut().poll(cx);
                while let Poll::Ready(Some(interim)) = over.interim.poll_next_unpin(cx) {
                    inform(interim);
                }
                answer
            }
        }
    }
}

/// Sends a request of the node's own. The permit must outlive the response's body.
pub(crate) async fn send(
    mut request: Request<()>,
    body: Bytes,
    stream: WorkerStream,
) -> Option<(Response<Source>, Option<StreamPermit>)> {
    let (mut pending, permit) = match stream {
        WorkerStream::H2(worker, permit) => {
            let mut worker = worker.ready().await.ok()?;
            let (response, mut sink) = worker.send_request(request, body.is_empty()).ok()?;
            if !body.is_empty() {
                sink.send_data(body, true).ok()?;
            }
            (PendingResponse::over_h2(response), Some(permit))
        }
        WorkerStream::H1(lease) => {
            request_head::over_http1(&mut request);
            (
                PendingResponse::over_h1(lease, request.map(|()| pipe::whole(body))),
                None,
            )
        }
    };
    let response = std::future::poll_fn(|cx| pending.poll(cx, drop)).await;
    Some((response.ok()?, permit))
}

/// As [`send`] without a body. Returns the status of the response, and its body if `body_max` is not 0.
pub(crate) async fn fetch(
    request: Request<()>,
    stream: WorkerStream,
    body_max: usize,
) -> Option<(StatusCode, Vec<u8>)> {
    let (response, _permit) = send(request, Bytes::new(), stream).await?;
    let (parts, mut source) = response.into_parts();
    let mut body = Vec::new();
    while body_max > 0
        && let Some(data) = std::future::poll_fn(|cx| source.poll_data(cx)).await
    {
        let data = data
            .ok()
            .filter(|data| body.len() + data.len() <= body_max)?;
        source.release(data.len());
        body.extend_from_slice(&data);
    }
    Some((parts.status, body))
}
