//! Opens, keeps and ends the session that all calls share, with absorbed calls (C-LOC-1, C-ABS).

use crate::body;
use crate::nodes::{Connection, Nodes};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::connect::printable;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{ABSORB, CREDENTIAL, FUNCTION_ID, REQUEST_ID, SESSION_NAME, TIMEOUT};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The interval at which the session is resumed. A resumed session keeps its slot for at least 5 s, whatever its version's settings.
const KEEP_INTERVAL: Duration = Duration::from_secs(4);

/// How long the start, and each of those resumes, waits for a worker, as a `grpc-timeout`.
const BRIEF_WAIT: HeaderValue = HeaderValue::from_static("2S");

/// The timeout for ending the session.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum size of the node's own responses.
const RESPONSE_MAX: usize = 8 << 20;

/// The caller, and what it calls.
pub(crate) struct Identity {
    pub(crate) credential: Mutex<HeaderValue>,
    pub(crate) reload: Box<dyn Fn() -> Result<HeaderValue, String> + Send + Sync>,
    pub(crate) function: Option<HeaderValue>,
    pub(crate) session_name: Option<HeaderValue>,
}

enum State {
    /// The next call opens a session.
    Closed,
    /// `path` is one that the credential allows. A lost session stays until a call has received its error.
    Open { id: HeaderValue, path: Uri, is_lost: bool },
    Stateless,
    Exiting,
}

/// The reason why a call got no response from its worker.
pub(crate) enum Failure {
    /// No node has processed it.
    Unreachable(String),
    /// A node has rejected the open of its session.
    Rejected(Box<Response<Bytes>>),
}

pub(crate) struct Session {
    pub(crate) nodes: Nodes,
    identity: Identity,
    state: Mutex<State>,
    /// Held during an open.
    opening: Arc<tokio::sync::Mutex<()>>,
}

/// Whether the message of a node's error, as text or JSON, is that of `fault`.
pub(crate) fn is_message_of(message: &[u8], fault: Fault) -> bool {
    let json = String::from_utf8_lossy(message);
    let text = fault.row().text;
    message.starts_with(text.as_bytes()) || json.starts_with(r#"{"error":"#) && json.contains(&format!(r#""message":"{text}"#))
}

impl Session {
    pub(crate) fn new(nodes: Nodes, identity: Identity) -> Self {
        Self { nodes, identity, state: Mutex::new(State::Closed), opening: Arc::default() }
    }

    /// Adds the credential, the function and a session's id.
    pub(crate) fn identify(&self, headers: &mut HeaderMap, id: Option<&HeaderValue>) {
        headers.insert(CREDENTIAL, self.identity.credential.lock().clone());
        for (name, value) in [(FUNCTION_ID, self.identity.function.as_ref()), (REQUEST_ID, id)] {
            value.map(|value| headers.insert(name, value.clone()));
        }
    }

    /// Checks the URL, the credential and the function, and opens the session if a slot is free. Returns a description.
    pub(crate) async fn start(&self) -> Result<String, CommandError> {
        let unreachable = |cause| CommandError::new(Code::Unreachable, format!("no node is reachable: {cause}"));
        let connection = self.nodes.connection().await.map_err(unreachable)?;
        let response = self.open(&connection, Uri::default(), Some(BRIEF_WAIT)).await.map_err(unreachable)?;
        let is = |fault| is_message_of(response.body(), fault);
        let message = printable(&String::from_utf8_lossy(response.body()));
        if is(Fault::NoFunctionId) && !is(Fault::NoModel) {
            let models = self.request(&connection, Method::GET, Uri::from_static("/v1/models"), None, None).await.map_err(unreachable)?;
            if models.status() == StatusCode::OK && !String::from_utf8_lossy(models.body()).contains(r#""id""#) {
                return Err(CommandError::new(Code::Usage, "the credential is not limited to one function: add --function NAME"));
            }
        }
        let (code, advice) = match (&*self.state.lock(), response.status().as_u16()) {
            (State::Open { id, .. }, _) => return Ok(format!("in session {}", id.to_str().unwrap_or_default())),
            (State::Stateless, _) => return Ok("for stateless calls".to_owned()),
            _ if is(Fault::NoWorkerInTime) || is(Fault::RateExceeded) => return Ok("but no slot is free now: the first call waits for one".to_owned()),
            _ if is_path_denied(&response) => return Ok("for the paths that the key allows".to_owned()),
            _ if is(Fault::FunctionNotFound) => (Code::Usage, "check --function, and that it has an active version"),
            _ if is(Fault::SessionNotFound) => (Code::Permission, "the session has ended, or belongs to another user"),
            (_, 401) => (Code::Permission, "use a valid client key, session token or JWT"),
            (_, 403) => (Code::Permission, "use a credential that may call this function"),
            (_, 503) => (Code::NotNow, "retry later"),
            _ => (Code::Other, "check that the URL is that of Pontoon's client port"),
        };
        Err(CommandError::new(code, format!("{} responds with {}, {message}: {advice}", connection.url.origin(), response.status().as_u16())))
    }

    /// The id for a call to `path`; `None` if it needs none. Opens the session if there is none.
    pub(crate) async fn id(self: &Arc<Self>, connection: &Arc<Connection>, path: &Uri) -> Result<Option<HeaderValue>, Failure> {
        let known = |session: &Self| match &*session.state.lock() {
            State::Open { id, .. } => Some(Ok(Some(id.clone()))),
            State::Stateless => Some(Ok(None)),
            State::Exiting => Some(Err(Failure::Unreachable("it is exiting".to_owned()))),
            State::Closed => None,
        };
        if let Some(id) = known(self) {
            return id;
        }
        let opening = self.opening.clone().lock_owned().await;
        let session = self.clone();
        let connection = connection.clone();
        let path = Uri::from(path.path_and_query().cloned().unwrap_or(http::uri::PathAndQuery::from_static("/")));
        // The open outlasts a call that is cancelled, or its session would hold a slot that no call can use.
        let open = tasks::spawn(Kind::Worker, "open", async move {
            let _opening = opening;
            if let Some(id) = known(&session) {
                return id;
            }
            let mut response = session.open(&connection, Uri::default(), None).await.map_err(Failure::Unreachable)?;
            if is_path_denied(&response) {
                response = session.open(&connection, path, None).await.map_err(Failure::Unreachable)?;
            }
            known(&session).unwrap_or_else(|| if is_path_denied(&response) { Ok(None) } else { Err(Failure::Rejected(Box::new(response))) })
        });
        open.await.unwrap_or_else(|error| Err(Failure::Unreachable(error.to_string())))
    }

    /// Tries to open the session, and updates the state.
    async fn open(&self, connection: &Connection, path: Uri, wait: Option<HeaderValue>) -> Result<Response<Bytes>, String> {
        let response = self.request(connection, Method::POST, path.clone(), None, wait).await?;
        // Only stateless versions are routed by model.
        let is_stateless = [Fault::NoSessions, Fault::NoFunctionId].into_iter().any(|fault| is_message_of(response.body(), fault));
        match response.headers().get(REQUEST_ID).filter(|_| response.status() == StatusCode::OK) {
            Some(id) => *self.state.lock() = State::Open { id: id.clone(), path, is_lost: false },
            None if is_stateless => *self.state.lock() = State::Stateless,
            None => {}
        }
        Ok(response)
    }

    /// Resumes the session regularly, so that it keeps its slot, and reloads the credential.
    pub(crate) async fn keep(&self) -> Infallible {
        let mut last_error = None;
        loop {
            let live = match &*self.state.lock() {
                State::Open { id, is_lost: false, .. } => Some(id.clone()),
                _ => None,
            };
            let reloaded = (self.identity.reload)().map(|value| *self.identity.credential.lock() = value);
            let next = sleep(KEEP_INTERVAL);
            let error = match live {
                Some(id) => self.resume(&id).await.and(reloaded).err(),
                None => reloaded.err(),
            };
            if let Some(cause) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(cause, "cannot keep the session or the credential; retrying");
            }
            last_error = error;
            next.await;
        }
    }

    /// A call has received an error that may mean the loss of its session. If so, the next call opens another.
    pub(crate) async fn check_loss(&self, lost: &HeaderValue) {
        let is_known = || matches!(&*self.state.lock(), State::Open { id, is_lost: true, .. } if id == lost);
        if !is_known() {
            let _or_unknown = self.resume(lost).await;
        }
        let mut state = self.state.lock();
        if matches!(&*state, State::Open { id, is_lost: true, .. } if id == lost) {
            *state = State::Closed;
        }
    }

    async fn resume(&self, id: &HeaderValue) -> Result<(), String> {
        let response = self.manage(Method::POST, id, Some(BRIEF_WAIT)).await?;
        if !is_message_of(response.body(), Fault::SessionNotFound) {
            return Some(()).filter(|()| response.status() == StatusCode::OK).ok_or_else(|| printable(&String::from_utf8_lossy(response.body())));
        }
        if let State::Open { id: current, is_lost, .. } = &mut *self.state.lock()
            && current == id
            && !std::mem::replace(is_lost, true)
        {
            let id = id.to_str().unwrap_or_default();
            tracing::warn!(
                "the session is lost (no existing session found): its worker has stopped, an operator has ended it, or no node was reachable \
                 for too long; see `pontoon session explain {id}`. One call gets that error, and later ones a new session"
            );
        }
        Ok(())
    }

    /// Ends the session, unless it has a name.
    pub(crate) async fn end(&self) {
        let id = match &*self.state.lock() {
            State::Open { id, is_lost: false, .. } if self.identity.session_name.is_none() => Some(id.clone()),
            _ => None,
        };
        let end = async {
            let Some(id) = id else { return Ok(()) };
            let first = self.manage(Method::DELETE, &id, None).await;
            // The first node may have failed meanwhile.
            let response = if first.is_ok() { first } else { self.manage(Method::DELETE, &id, None).await }?;
            let has_ended = matches!(response.status(), StatusCode::OK | StatusCode::NOT_FOUND);
            has_ended.then_some(()).ok_or_else(|| printable(&String::from_utf8_lossy(response.body())))
        };
        if let Err(cause) = clock::within(END_TIMEOUT, end).await.unwrap_or_else(|| Err("timed out".to_owned())) {
            tracing::warn!(cause, "cannot end the session; another one can take its slot soon");
        }
        *self.state.lock() = State::Exiting;
    }

    /// Sends an absorbed call for an open session.
    async fn manage(&self, method: Method, id: &HeaderValue, wait: Option<HeaderValue>) -> Result<Response<Bytes>, String> {
        let path = match &*self.state.lock() {
            State::Open { path, .. } => path.clone(),
            _ => Uri::default(),
        };
        let connection = self.nodes.connection().await?;
        let response = self.request(&connection, method, path, Some(id), wait).await?;
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            connection.retire();
        }
        Ok(response)
    }

    /// Sends a request that the node handles itself.
    async fn request(&self, connection: &Connection, method: Method, path: Uri, id: Option<&HeaderValue>, wait: Option<HeaderValue>) -> Result<Response<Bytes>, String> {
        let mut request = Request::new(body::whole(""));
        let headers = request.headers_mut();
        self.identify(headers, id);
        let name = self.identity.session_name.clone().filter(|_| id.is_none());
        for (header, value) in [(ABSORB, Some(HeaderValue::from_static("true"))), (SESSION_NAME, name), (TIMEOUT, wait)] {
            value.map(|value| headers.insert(header, value));
        }
        *request.method_mut() = method;
        *request.uri_mut() = path;
        let (head, body) = connection.send(request).await.map_err(|error| error.cause)?.into_parts();
        let body = Limited::new(body, RESPONSE_MAX).collect().await.map_err(|error| error.to_string())?;
        Ok(Response::from_parts(head, body.to_bytes()))
    }
}

/// Whether the key's `--allow` excludes an absorbed call's method or path (C-KEY-8).
fn is_path_denied(response: &Response<Bytes>) -> bool {
    is_message_of(response.body(), Fault::NotAuthorized) && String::from_utf8_lossy(response.body()).contains("the key ")
}
