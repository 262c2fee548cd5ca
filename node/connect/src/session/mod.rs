//! The session that all calls share, which absorbed calls open (C-LOC-1, C-ABS). [`start`] opens the first, and [`keep`] resumes
//! and ends it.

mod keep;
mod start;

use crate::body;
use crate::nodes::{Connection, Nodes};
use crate::options::Identity;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{
    ABSORB, CREDENTIAL, FUNCTION_ID, REQUEST_ID, SESSION_NAME, SESSION_OPTIONAL, TIMEOUT, WINDOW,
};
use std::sync::Arc;
use tokio::time::Instant;

/// How long the start, and each resume, waits for a worker, as a `grpc-timeout`.
const BRIEF_WAIT: HeaderValue = HeaderValue::from_static("2S");

/// The maximum size of the node's own responses.
const RESPONSE_MAX: usize = 8 << 20;

enum State {
    /// The next call opens a session.
    Closed,
    /// `confirmed` is the time of the last successful resume, and `by` its credential.
    Open {
        id: HeaderValue,
        confirmed: Instant,
        by: HeaderValue,
    },
    /// The next call gets that error.
    Lost,
    /// Stateless versions ignore this name. If the function gets a version with sessions, it names the session to keep.
    Stateless(HeaderValue),
    Exiting,
}

/// The reason why a call was not sent.
#[derive(Clone)]
pub(crate) enum Failure {
    Unreachable(String),
    /// A node has rejected the open of its session, or the session is lost.
    Rejected(Arc<Response<Bytes>>),
}

pub(crate) struct Session {
    nodes: Nodes,
    identity: Identity,
    state: Mutex<State>,
    /// Held during an open. It has the last failure, which the calls that waited for it share.
    opening: Arc<tokio::sync::Mutex<Option<(Instant, Failure)>>>,
}

/// Whether the message of a node's error, as text or JSON, is that of `fault`.
pub(crate) fn is_message_of(message: &[u8], fault: Fault) -> bool {
    let json = String::from_utf8_lossy(message);
    let text = fault.row().text;
    message.starts_with(text.as_bytes())
        || json.starts_with(r#"{"error":"#) && json.contains(&format!(r#""message":"{text}"#))
}

impl Session {
    pub(crate) fn new(nodes: Nodes, identity: Identity) -> Self {
        Self {
            nodes,
            identity,
            state: Mutex::new(State::Closed),
            opening: Arc::default(),
        }
    }

    /// Adds the credential, the function and a session's id.
    pub(crate) fn identify(&self, headers: &mut HeaderMap, id: Option<&HeaderValue>) {
        headers.insert(CREDENTIAL, self.credential());
        let name = match &*self.state.lock() {
            State::Stateless(name) => {
                headers.insert(SESSION_OPTIONAL, HeaderValue::from_static("true"));
                Some(name.clone())
            }
            _ => None,
        };
        let window = name.as_ref().map(|_| self.identity.window.into());
        for (header, value) in [
            (WINDOW, window.as_ref()),
            (FUNCTION_ID, self.identity.function.as_ref()),
            (REQUEST_ID, id),
            (SESSION_NAME, name.as_ref()),
        ] {
            value.map(|value| headers.insert(header, value.clone()));
        }
    }

    /// The connection for a call, and its session's id if it needs one. Opens the session if there is none.
    pub(crate) async fn locate(
        self: &Arc<Self>,
    ) -> Result<(Arc<Connection>, Option<HeaderValue>), Failure> {
        let id = match self.known() {
            Some(id) => id,
            None => self.open_for_call().await,
        }?;
        Ok((
            self.nodes
                .connection()
                .await
                .map_err(Failure::Unreachable)?,
            id,
        ))
    }

    /// What a call gets; `None` if it must open a session.
    fn known(&self) -> Option<Result<Option<HeaderValue>, Failure>> {
        let mut state = self.state.lock();
        match &*state {
            State::Open { id, .. } => Some(Ok(Some(id.clone()))),
            State::Stateless(_) => Some(Ok(None)),
            State::Exiting => Some(Err(Failure::Unreachable("it is exiting".to_owned()))),
            State::Closed => None,
            State::Lost => {
                *state = State::Closed;
                let mut error = Response::new(Fault::SessionNotFound.row().text.into());
                *error.status_mut() = StatusCode::NOT_FOUND;
                Some(Err(Failure::Rejected(error.into())))
            }
        }
    }

    async fn open_for_call(self: &Arc<Self>) -> Result<Option<HeaderValue>, Failure> {
        let arrived = clock::now();
        let mut last = self.opening.clone().lock_owned().await;
        let shared = last.clone().filter(|(at, _)| *at > arrived);
        if let Some(result) = self.known().or(shared.map(|(_, failure)| Err(failure))) {
            return result;
        }
        let session = self.clone();
        // The open outlasts a call that is cancelled, or its session would hold a slot that no call can use.
        let open = tasks::spawn(Kind::Worker, "open", async move {
            let failure = session
                .open(None)
                .await
                .map_or_else(Failure::Unreachable, |response| {
                    Failure::Rejected(response.into())
                });
            session
                .known()
                .unwrap_or_else(|| Err(last.insert((clock::now(), failure)).1.clone()))
        });
        open.await
            .unwrap_or_else(|error| Err(Failure::Unreachable(error.to_string())))
    }

    /// Tries to open the session, and updates the state.
    async fn open(&self, wait: Option<HeaderValue>) -> Result<Response<Bytes>, String> {
        let response = self.request(Method::POST, "/", None, wait).await?;
        let is = |fault| is_message_of(response.body(), fault);
        *self.state.lock() = match response.headers().get(REQUEST_ID) {
            Some(id) if response.status() == StatusCode::OK => self.opened(id),
            // Only stateless versions are routed by model.
            _ if is(Fault::NoSessions) || is(Fault::NoFunctionId) => State::Stateless(self.name()),
            _ => return Ok(response),
        };
        Ok(response)
    }

    fn opened(&self, id: &HeaderValue) -> State {
        State::Open {
            id: id.clone(),
            confirmed: clock::now(),
            by: self.credential(),
        }
    }

    fn credential(&self) -> HeaderValue {
        self.identity.credential.lock().clone()
    }

    /// The configured session name, or else a random one.
    fn name(&self) -> HeaderValue {
        let configured = self.identity.session_name.clone();
        configured.unwrap_or_else(|| u64::from_le_bytes(random::bytes()).into())
    }

    /// Sends a request that the node handles itself.
    async fn request(
        &self,
        method: Method,
        path: &'static str,
        id: Option<&HeaderValue>,
        wait: Option<HeaderValue>,
    ) -> Result<Response<Bytes>, String> {
        let connection = self.nodes.connection().await?;
        let response = self.request_at(&connection, method, path, id, wait).await?;
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            connection.retire();
        }
        Ok(response)
    }

    async fn request_at(
        &self,
        connection: &Connection,
        method: Method,
        path: &'static str,
        id: Option<&HeaderValue>,
        wait: Option<HeaderValue>,
    ) -> Result<Response<Bytes>, String> {
        let mut request = Request::new(body::whole(""));
        let headers = request.headers_mut();
        self.identify(headers, id);
        let name = self.identity.session_name.clone().filter(|_| id.is_none());
        let yes = || HeaderValue::from_static("true");
        for (header, value) in [
            (ABSORB, Some(yes())),
            ("content-length", (method == Method::POST).then(|| 0.into())),
            (SESSION_OPTIONAL, name.is_none().then(yes)),
            (SESSION_NAME, name),
            (TIMEOUT, wait),
            (WINDOW, Some(self.identity.window.into())),
        ] {
            value.map(|value| headers.insert(header, value));
        }
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_static(path);
        let (head, body) = connection
            .send(request)
            .await
            .map_err(|error| error.cause)?
            .into_parts();
        let body = Limited::new(body, RESPONSE_MAX)
            .collect()
            .await
            .map_err(|error| error.to_string())?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}
