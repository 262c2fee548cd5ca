//! Forwards one call in the session, and retries it at another node if it has certainly not run (C-LOC-2).

use crate::body::{AnyBody, Forwarded, Replay, Strict};
use crate::failure::{Failure, is_message_of};
use crate::guard::Guard;
use crate::nodes::{Node, SendError};
use crate::rewrite::{self, Kind};
use crate::session::{Client, Session};
use crate::splice::splice;
use futures::{StreamExt as _, stream};
use http::header::{ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, ORIGIN};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version, request};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Incoming;
use hyper::upgrade::{self, OnUpgrade};
use pontoon_net::clock;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, REQUEST_ID};
use pontoon_proto::id::RequestId;
use std::sync::Arc;
use std::time::Duration;

/// How long a call is retried: longer than the gaps in the network that a direct connection survives (C-LSN-4).
const RETRY_FOR: Duration = Duration::from_secs(30);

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

/// A client's request, without its body.
struct Call<'a> {
    session: &'a Arc<Session>,
    client: &'a Client,
    head: request::Parts,
    kind: Kind,
    /// The origin under which the client knows `connect`.
    origin: String,
}

/// The result of an attempt.
enum Outcome {
    Final(Response<AnyBody>),
    /// The connection to this node has switched protocols.
    Switched(Response<AnyBody>, Arc<Node>),
    /// The call has not run. The client gets this error unless it is retried.
    NotRun(Response<AnyBody>),
    Reset(h2::Reason),
}

impl Proxy {
    pub(crate) async fn forward(
        &self,
        client: &Client,
        request: Request<Incoming>,
    ) -> Result<Response<AnyBody>, h2::Error> {
        let (mut head, body) = request.into_parts();
        let origin = match self.guard.check(&head) {
            Ok(origin) => origin,
            Err(rejection) => return Ok(rejection.render(&head.headers)),
        };
        let mut on_upgrade = head.extensions.remove::<OnUpgrade>();
        let Some(kind) = rewrite::request(&mut head) else {
            return Ok(
                Failure::new(StatusCode::NOT_IMPLEMENTED, Fault::NotSupported.row().text)
                    .render(&head.headers),
            );
        };
        let replay = Replay::new(Strict::new(body, head.version));
        let call = Call {
            session: &self.session,
            client,
            head,
            kind,
            origin,
        };

        let mut deadline = None;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
        let mut body = replay.attempt().unwrap_or_default();
        let mut response = loop {
            let error = match call.attempt(body).await {
                Outcome::Final(response) => break response,
                Outcome::Switched(mut response, node) => {
                    if let Some(client) = on_upgrade.take() {
                        node.spawn(splice(client, upgrade::on(&mut response)));
                    }
                    break response;
                }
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
        if kind == Kind::ExtendedConnect {
            rewrite::extended_connect_response(&mut response);
        }
        Ok(response)
    }
}

impl Call<'_> {
    async fn attempt(&self, body: AnyBody) -> Outcome {
        let (node, id) = match self.session.locate(self.client).await {
            Ok(found) => found,
            Err(failure) => return self.fail(failure),
        };
        let mut response = match self.send(&node, id, body).await {
            Ok(response) => response,
            Err(error) if error.is_unsent => return self.fail(Failure::unreachable(&error.cause)),
            Err(SendError {
                reset: Some(reason),
                ..
            }) if self.head.version == Version::HTTP_2 => return Outcome::Reset(reason),
            Err(error) => {
                let message = format!(
                    "{}: pontoon connect: {}",
                    Fault::WorkerLost.row().text,
                    error.cause
                );
                return self.fail(Failure::new(StatusCode::BAD_GATEWAY, message));
            }
        };
        self.follow_session(id, response.status(), response.headers())
            .await;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Outcome::Switched(response, node);
        }
        if is_retryable(&mut response).await {
            node.retire();
            return Outcome::NotRun(response);
        }
        Outcome::Final(response)
    }

    async fn send(
        &self,
        node: &Node,
        id: Option<RequestId>,
        body: AnyBody,
    ) -> Result<Response<AnyBody>, SendError> {
        let remote = node.origin();
        let mut request = Request::from_parts(self.head.clone(), body);
        rewrite::origins(request.headers_mut(), &self.origin, &remote);
        self.session.identify_call(request.headers_mut(), id);
        let response = match self.kind {
            Kind::Call => node.send_call(request).await?,
            Kind::Upgrade | Kind::ExtendedConnect => node.send_upgrade(request).await?,
        };
        let (mut head, body) = response.into_parts();
        let is_grpc =
            self.head.version == Version::HTTP_2 && Dialect::of(&head.headers) == Dialect::Grpc;
        let body = if is_grpc {
            Forwarded::new(
                Strict::new(body, http::Version::HTTP_2),
                Some(self.client.close.clone()),
            )
        } else {
            Forwarded::new(Strict::new(body, head.version), None)
        };
        head.version = self.head.version;
        rewrite::origins(&mut head.headers, &remote, &self.origin);
        Ok(Response::from_parts(head, body.boxed_unsync()))
    }

    /// Reports what a response shows about the session `sent`.
    async fn follow_session(
        &self,
        sent: Option<RequestId>,
        status: StatusCode,
        headers: &HeaderMap,
    ) {
        match (sent, headers.get(REQUEST_ID)) {
            (None, Some(served)) => self.session.served(self.client, served),
            // A worker's own "not found" has the session's id.
            (Some(sent), None) if has_error(status, headers, Fault::SessionNotFound) => {
                self.session.check_loss(self.client, sent).await;
            }
            _ => {}
        }
        if let Some(sent) = sent.filter(|id| status.is_success() && self.deletes(*id)) {
            self.session.deleted(sent);
        }
    }

    /// Whether the call is a `DELETE` with the application's session header, whose value begins with the session's id (C-APP-2).
    fn deletes(&self, id: RequestId) -> bool {
        self.head.method == Method::DELETE && {
            let prefix = format!("{id}.");
            self.head
                .headers
                .values()
                .any(|value| value.as_bytes().starts_with(prefix.as_bytes()))
        }
    }

    /// A call has not run after a 503.
    fn fail(&self, failure: Failure) -> Outcome {
        let may_retry = failure.status == StatusCode::SERVICE_UNAVAILABLE;
        let mut response = failure.render(&self.head.headers);
        // The guard has admitted this origin, and a desktop application could not read the error otherwise.
        let origin = self.head.headers.get(ORIGIN).cloned();
        response
            .headers_mut()
            .extend(origin.map(|origin| (ACCESS_CONTROL_ALLOW_ORIGIN, origin)));
        if may_retry {
            Outcome::NotRun(response)
        } else {
            Outcome::Final(response)
        }
    }
}

/// Whether a response has the HTTP or gRPC status of an error.
fn has_error(status: StatusCode, headers: &HeaderMap, fault: Fault) -> bool {
    let row = fault.row();
    status == row.http_status
        || headers
            .get("grpc-status")
            .is_some_and(|code| *code == (row.code as u8).to_string())
}

/// Whether a response is one of [`RETRYABLE`]. A node sends such a message in one frame.
async fn is_retryable(response: &mut Response<AnyBody>) -> bool {
    if !has_error(response.status(), response.headers(), Fault::Draining)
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
