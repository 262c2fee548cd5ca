//! Sends the absorbed calls that open, resume and end the session (C-ABS), and reads their responses.

use super::Session;
use super::machine::Found;
use crate::body;
use crate::failure::is_message_of;
use crate::nodes::Node;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use pontoon_proto::connect::printable;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{
    ABSORB, CREDENTIAL, FUNCTION_ID, KEEPALIVE, REQUEST_ID, SESSION_NAME, SESSION_OPTIONAL,
    SESSION_SHARED, TIMEOUT, WINDOW,
};
use pontoon_proto::id::RequestId;
use pontoon_proto::key::TOKEN_PREFIX;

/// How long a resume waits for its worker, as a `grpc-timeout`.
const BRIEF_WAIT: HeaderValue = HeaderValue::from_static("2S");

/// The maximum size of the node's own responses.
const RESPONSE_MAX: usize = 8 << 20;

/// A request that the node handles itself.
#[derive(Clone, Copy)]
pub(super) enum Absorbed {
    /// Checks the credential and the function. It has no time to wait, so no release opens a session for it.
    Check,
    /// Checks the session that a token selects by its id.
    CheckToken,
    ListModels,
    Open,
    Resume(RequestId),
    End(RequestId),
}

impl Session {
    pub(super) fn credential(&self) -> HeaderValue {
        self.identity.credential.lock().clone()
    }

    pub(super) fn has_token(&self) -> bool {
        let credential = self.identity.credential.lock();
        let secret = credential.as_bytes().strip_prefix(b"Bearer ");
        secret.is_some_and(|secret| secret.starts_with(TOKEN_PREFIX.as_bytes()))
    }

    /// Adds the credential, the function and a session's id.
    pub(super) fn identify(&self, headers: &mut HeaderMap, id: Option<RequestId>) {
        headers.insert(CREDENTIAL, self.credential());
        let id = id.and_then(|id| id.to_string().try_into().ok());
        for (name, value) in [
            (FUNCTION_ID, self.identity.function.clone()),
            (REQUEST_ID, id),
        ] {
            value.map(|value| headers.insert(name, value));
        }
    }

    /// Sends a request to the current node. After a 503, the next one goes to another.
    pub(super) async fn request(&self, absorbed: Absorbed) -> Result<Response<Bytes>, String> {
        let node = self.nodes.current().await?;
        let response = self.request_at(&node, absorbed).await?;
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            node.retire();
        }
        Ok(response)
    }

    pub(super) async fn request_at(
        &self,
        node: &Node,
        absorbed: Absorbed,
    ) -> Result<Response<Bytes>, String> {
        let (method, path, id, wait) = match absorbed {
            Absorbed::Check => (
                Method::POST,
                "/",
                None,
                Some(HeaderValue::from_static("0n")),
            ),
            Absorbed::CheckToken => (Method::POST, "/", None, Some(BRIEF_WAIT)),
            Absorbed::ListModels => (Method::GET, "/v1/models", None, None),
            Absorbed::Open => (Method::POST, "/", None, None),
            Absorbed::Resume(id) => (Method::POST, "/", Some(id), Some(BRIEF_WAIT)),
            Absorbed::End(id) => (Method::DELETE, "/", Some(id), None),
        };
        let keeps = matches!(absorbed, Absorbed::Open | Absorbed::Resume(_));
        let name = self.identity.session_name.clone().filter(|_| id.is_none());
        let yes = || HeaderValue::from_static("true");
        let mut request = Request::new(body::whole(""));
        self.identify(request.headers_mut(), id);
        for (header, value) in [
            (ABSORB, Some(yes())),
            (KEEPALIVE, Some(yes())),
            ("content-length", (method == Method::POST).then(|| 0.into())),
            (SESSION_OPTIONAL, name.is_none().then(yes)),
            (SESSION_NAME, name),
            (TIMEOUT, wait),
            (WINDOW, keeps.then(|| self.identity.window.into())),
        ] {
            value.map(|value| request.headers_mut().insert(header, value));
        }
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_static(path);
        let (head, body) = node
            .send_control(request)
            .await
            .map_err(|error| error.cause)?
            .into_parts();
        let body = Limited::new(body, RESPONSE_MAX)
            .collect()
            .await
            .map_err(|error| error.to_string())?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }

    /// The session in a successful response to a request with the credential `by`.
    pub(super) fn found(&self, response: &Response<Bytes>, by: HeaderValue) -> Option<Found> {
        let id = session_of(
            response
                .headers()
                .get(REQUEST_ID)
                .filter(|_| response.status() == StatusCode::OK)?,
        )?;
        let is_shared =
            self.identity.session_name.is_some() || response.headers().contains_key(SESSION_SHARED);
        Some(Found { id, is_shared, by })
    }
}

/// The session in an `nvcf-reqid`. The id of a stateless call has no region.
pub(super) fn session_of(id: &HeaderValue) -> Option<RequestId> {
    id.to_str()
        .ok()?
        .parse()
        .ok()
        .filter(|id: &RequestId| id.region().is_some())
}

/// Whether a response shows that calls need no session. Only stateless versions are routed by model.
pub(super) fn is_stateless(response: &Response<Bytes>) -> bool {
    [Fault::NoSessions, Fault::NoFunctionId]
        .into_iter()
        .any(|fault| is_message_of(response.body(), fault))
}

/// Whether an absorbed call has found its session. Any other error is returned.
pub(super) fn expect_found(response: &Response<Bytes>) -> Result<bool, String> {
    match response.status() {
        StatusCode::OK => Ok(true),
        _ if is_message_of(response.body(), Fault::SessionNotFound) => Ok(false),
        _ => Err(printable(&String::from_utf8_lossy(response.body()))),
    }
}
