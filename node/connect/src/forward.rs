//! Forwards one call in the session, and retries it at another node if it has certainly not run (C-LOC-2).

use crate::body::{self, AnyBody, Replay, Strict};
use crate::guard::Guard;
use crate::nodes::SendError;
use crate::rewrite;
use crate::session::{Failure, Session, is_message_of};
use futures::{StreamExt as _, stream};
use http::header::{CACHE_CONTROL, RETRY_AFTER};
use http::{Method, Request, Response, StatusCode, request};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper::upgrade::{self, OnUpgrade};
use hyper_util::rt::TokioIo;
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::backoff::Backoff;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::REQUEST_ID;
use std::sync::Arc;
use std::time::Duration;

/// How long a call is retried, such as during the restart of an only node.
const RETRY_FOR: Duration = Duration::from_secs(15);

/// The errors after which a call has not run, and may succeed at another node.
const RETRYABLE: [Fault; 3] = [
    Fault::DirectoryUnavailable,
    Fault::Draining,
    Fault::Unchecked,
];

pub(crate) struct Proxy {
    pub(crate) session: Arc<Session>,
    pub(crate) guard: Guard,
}

/// The result of an attempt.
enum Outcome {
    Final(Response<AnyBody>),
    /// The call has not run. The client gets this error unless it is retried.
    NotRun(Response<AnyBody>),
    Reset(h2::Reason),
}

impl Proxy {
    pub(crate) async fn forward(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<AnyBody>, h2::Error> {
        let (mut head, body) = request.into_parts();
        let origin = match self.guard.check(&head) {
            Ok(origin) => origin,
            Err(reason) => {
                let message = format!("pontoon connect: {reason}");
                return Ok(rewrite::error(
                    &head.headers,
                    StatusCode::FORBIDDEN,
                    message.as_bytes(),
                ));
            }
        };
        let client = head.extensions.remove::<OnUpgrade>();
        let accept = rewrite::request(&mut head);
        let replay = Replay::new(Strict::new(body, head.version));
        let mut deadline = None;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        let mut body = replay.attempt().unwrap_or_default();
        let mut response = loop {
            let error = match self.attempt(&head, body, &origin).await {
                Outcome::Final(response) => break response,
                Outcome::NotRun(error) => error,
                Outcome::Reset(reason) => return Err(reason.into()),
            };
            let deadline = *deadline.get_or_insert(clock::now() + RETRY_FOR);
            match replay.attempt().filter(|_| clock::now() < deadline) {
                Some(again) => body = again,
                None => break error,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
        if let Some(client) =
            client.filter(|_| head.method == Method::CONNECT && response.status().is_success())
        {
            tasks::spawn(
                Kind::Worker,
                "websocket",
                splice(client, upgrade::on(&mut response)),
            );
            *response.body_mut() = body::whole("");
            if let Some(accept) = accept {
                rewrite::switch_protocols(&mut response, accept);
            }
        }
        Ok(response)
    }

    async fn attempt(&self, head: &request::Parts, body: AnyBody, origin: &str) -> Outcome {
        let unreachable = |cause: String| {
            let message = format!("pontoon connect: no node is reachable: {cause}");
            Outcome::NotRun(rewrite::error(
                &head.headers,
                StatusCode::SERVICE_UNAVAILABLE,
                message.as_bytes(),
            ))
        };
        let (connection, id) = match self.session.locate().await {
            Ok(found) => found,
            Err(Failure::Unreachable(cause)) => return unreachable(cause),
            Err(Failure::Rejected(rejection)) => {
                let mut error = rewrite::error(&head.headers, rejection.status(), rejection.body());
                error.headers_mut().extend(
                    rejection
                        .headers()
                        .get(RETRY_AFTER)
                        .map(|value| (RETRY_AFTER, value.clone())),
                );
                return if rejection.status() == StatusCode::SERVICE_UNAVAILABLE {
                    Outcome::NotRun(error)
                } else {
                    Outcome::Final(error)
                };
            }
        };
        let remote = connection.url.origin();
        let mut request = Request::from_parts(head.clone(), body);
        rewrite::origins(request.headers_mut(), origin, &remote);
        self.session.identify(request.headers_mut(), id.as_ref());
        let mut response = match connection.send(request).await {
            Ok(response) => {
                response.map(|body| Strict::new(body, http::Version::HTTP_2).boxed_unsync())
            }
            Err(error) if error.is_unsent => return unreachable(error.cause),
            Err(SendError {
                reset: Some(reason),
                ..
            }) if head.version == http::Version::HTTP_2 => return Outcome::Reset(reason),
            Err(error) => {
                let message = format!(
                    "{}: pontoon connect: {}",
                    Fault::WorkerLost.row().text,
                    error.cause
                );
                return Outcome::Final(rewrite::error(
                    &head.headers,
                    StatusCode::BAD_GATEWAY,
                    message.as_bytes(),
                ));
            }
        };
        *response.version_mut() = head.version;
        rewrite::origins(response.headers_mut(), &remote, origin);
        if let Some(served) = response.headers().get(REQUEST_ID) {
            self.session.follow(id.as_ref(), served);
        }
        // A worker's own "not found" has the session's id.
        if let Some(id) = id.filter(|_| {
            has_error(&response, Fault::SessionNotFound)
                && !response.headers().contains_key(REQUEST_ID)
        }) {
            self.session.check_loss(&id).await;
        }
        if is_retryable(&mut response).await {
            connection.retire();
            return Outcome::NotRun(response);
        }
        Outcome::Final(response)
    }
}

/// Whether a response has the HTTP or gRPC status of an error.
fn has_error(response: &Response<AnyBody>, fault: Fault) -> bool {
    let row = fault.row();
    response.status() == row.http_status
        || response
            .headers()
            .get("grpc-status")
            .is_some_and(|code| *code == (row.code as u8).to_string())
}

/// Whether a response is one of [`RETRYABLE`]. A node sends such a message in one frame.
async fn is_retryable(response: &mut Response<AnyBody>) -> bool {
    if !has_error(response, Fault::Draining)
        || response
            .headers()
            .get(CACHE_CONTROL)
            .is_none_or(|value| value != "no-store")
    {
        return false;
    }
    // A worker may relay the error of another function. Of the node's own, only the first can have the session's id.
    let count = if response.headers().contains_key(REQUEST_ID) {
        1
    } else {
        RETRYABLE.len()
    };
    let is_listed = |message: &[u8]| {
        RETRYABLE
            .into_iter()
            .take(count)
            .any(|fault| is_message_of(message, fault))
    };
    if let Some(message) = response.headers().get("grpc-message") {
        return is_listed(message.as_bytes());
    }
    if response.status() == StatusCode::OK {
        return false;
    }
    let mut rest = std::mem::take(response.body_mut());
    let first = rest.frame().await;
    let is_match =
        matches!(&first, Some(Ok(frame)) if frame.data_ref().is_some_and(|data| is_listed(data)));
    *response.body_mut() =
        StreamBody::new(stream::iter(first).chain(BodyStream::new(rest))).boxed_unsync();
    is_match
}

/// Copies a WebSocket's bytes in both directions. If either side breaks, the other ends without a Close frame.
async fn splice(client: OnUpgrade, node: OnUpgrade) {
    if let Ok((client, node)) = tokio::try_join!(client, node) {
        let _or_broken =
            tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(node)).await;
    }
}
