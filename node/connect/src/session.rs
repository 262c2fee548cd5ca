//! Opens, keeps and ends the session that all calls share, with absorbed calls (C-LOC-1, C-ABS).

use crate::body;
use crate::nodes::{Connection, Nodes};
use crate::options::{Identity, read_credential};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, random};
use pontoon_proto::connect::printable;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{
    ABSORB, CREDENTIAL, FUNCTION_ID, NO_QUORUM, REQUEST_ID, SESSION_NAME, SESSION_OPTIONAL,
    TIMEOUT, WINDOW,
};
use pontoon_proto::id::RequestId;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The interval at which the session is resumed. Its window keeps the slot in between, however short `--idle` is.
const KEEP_INTERVAL: Duration = Duration::from_secs(4);

/// How long the start, and each of those resumes, waits for a worker, as a `grpc-timeout`.
const BRIEF_WAIT: HeaderValue = HeaderValue::from_static("2S");

/// The timeout of a resume, whose node may have become unresponsive.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// The number of nodes that the start tries while they respond with 503.
const START_ATTEMPTS: usize = 8;

/// The timeout for ending the session.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum size of the node's own responses.
const RESPONSE_MAX: usize = 8 << 20;

enum State {
    /// The next call opens a session.
    Closed,
    /// `confirmed` is the time of the last successful resume.
    Open {
        id: HeaderValue,
        confirmed: Instant,
    },
    /// The next call gets that error.
    Lost,
    /// The key's `--allow` excludes absorbed calls, so each call has this name for its session.
    Named(HeaderValue),
    /// Stateless versions ignore this name. If the function gets a version with sessions, it names the session to keep.
    Stateless(HeaderValue),
    Exiting,
}

/// How a node has responded to a resume, the worse first.
#[derive(Clone, PartialEq, PartialOrd)]
enum Kept {
    /// The other nodes may reassign the slot.
    WithoutQuorum,
    WithQuorum,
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
        headers.insert(CREDENTIAL, self.identity.credential.lock().clone());
        let name = match &*self.state.lock() {
            State::Named(name) => Some(name.clone()),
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

    /// Checks the URL, the credential and the function, and opens the session if a slot is free. Returns a description.
    pub(crate) async fn start(&self) -> Result<String, CommandError> {
        let unreachable =
            |cause| CommandError::new(Code::Unreachable, format!("no node is reachable: {cause}"));
        let mut response = self.open(Some(BRIEF_WAIT)).await.map_err(unreachable)?;
        for _ in 1..START_ATTEMPTS {
            if response.status() == StatusCode::SERVICE_UNAVAILABLE {
                response = self.open(Some(BRIEF_WAIT)).await.map_err(unreachable)?;
            }
        }
        let is = |fault| is_message_of(response.body(), fault);
        let message = printable(&String::from_utf8_lossy(response.body()));
        if is(Fault::NoFunctionId) && !is(Fault::NoModel) {
            let models = self
                .request(Method::GET, "/v1/models", None, None)
                .await
                .map_err(unreachable)?;
            if models.status() == StatusCode::OK
                && !String::from_utf8_lossy(models.body()).contains(r#""id""#)
            {
                return Err(CommandError::new(
                    Code::Usage,
                    "the credential is not limited to one function: add --function NAME",
                ));
            }
        }
        let (code, advice) = match (&*self.state.lock(), response.status().as_u16()) {
            (State::Open { id, .. }, _) => {
                return Ok(format!("in session {}", id.to_str().unwrap_or_default()));
            }
            (State::Stateless(_), _) => return Ok("for stateless calls".to_owned()),
            _ if is(Fault::NoWorkerInTime) || is(Fault::RateExceeded) => {
                return Ok("but no slot is free now: the first call waits for one".to_owned());
            }
            (State::Named(_), _) => return Ok("for the paths that the key allows".to_owned()),
            _ if is(Fault::FunctionNotFound) => (
                Code::Usage,
                "check --function, and that it has an active version",
            ),
            _ if is(Fault::SessionNotFound) => (
                Code::Permission,
                "the session has ended, or belongs to another user",
            ),
            (_, 401) => (
                Code::Permission,
                "use a valid client key, session token or JWT",
            ),
            (_, 403) => (
                Code::Permission,
                "use a credential that may call this function",
            ),
            (_, 503) => (Code::NotNow, "retry later"),
            _ => (
                Code::Other,
                "check that the URL is that of Pontoon's client port",
            ),
        };
        let status = response.status().as_u16();
        Err(CommandError::new(
            code,
            format!("the node responds with {status}, {message}: {advice}"),
        ))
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
            State::Stateless(_) | State::Named(_) => Some(Ok(None)),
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
            Some(id) if response.status() == StatusCode::OK => State::Open {
                id: id.clone(),
                confirmed: clock::now(),
            },
            // Only stateless versions are routed by model.
            _ if is(Fault::NoSessions) || is(Fault::NoFunctionId) => State::Stateless(self.name()),
            _ if is(Fault::NotAuthorized)
                && String::from_utf8_lossy(response.body()).contains("the key ") =>
            {
                State::Named(self.name())
            }
            _ => return Ok(response),
        };
        Ok(response)
    }

    /// The configured session name, or else a random one.
    fn name(&self) -> HeaderValue {
        let configured = self.identity.session_name.clone();
        configured.unwrap_or_else(|| u64::from_le_bytes(random::bytes()).into())
    }

    fn open_id(&self) -> Option<HeaderValue> {
        match &*self.state.lock() {
            State::Open { id, .. } => Some(id.clone()),
            _ => None,
        }
    }

    /// Resumes the session regularly, so that it keeps its slot, and reloads the credential.
    pub(crate) async fn keep(&self) -> Infallible {
        let mut last_error = None;
        loop {
            let reloaded = read_credential(self.identity.file.as_ref())
                .map(|value| *self.identity.credential.lock() = value);
            let next = sleep(KEEP_INTERVAL);
            let error = self.resume().await.and(reloaded).err();
            if let Some(cause) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(cause, "cannot keep the session or the credential; retrying");
            }
            last_error = error;
            next.await;
        }
    }

    /// A call for the session `sent`, if any, has run in `served`.
    pub(crate) fn follow(&self, sent: Option<&HeaderValue>, served: &HeaderValue) {
        let state = &mut *self.state.lock();
        match state {
            // A token for a name overrides the id, and silently gets a new session.
            State::Open { id, .. } if Some(&*id) == sent && id != served => {
                tracing::warn!(
                    ?id,
                    ?served,
                    "the session is lost, and the token has opened a new one"
                );
                id.clone_from(served);
            }
            State::Stateless(_) if is_session(served) => {
                tracing::info!("the function has sessions now");
                *state = State::Open {
                    id: served.clone(),
                    confirmed: clock::now(),
                };
            }
            _ => {}
        }
    }

    /// A call has received an error that may mean the loss of its session. If so, the next call opens another.
    pub(crate) async fn check_loss(&self, lost: &HeaderValue) {
        if self.open_id().as_ref() == Some(lost) {
            let _or_unknown = self.resume().await;
        }
        let mut state = self.state.lock();
        if matches!(*state, State::Lost) {
            *state = State::Closed;
        }
    }

    /// Resumes the session. If the current node fails to, or has no quorum, calls move to one that does better.
    async fn resume(&self) -> Result<(), String> {
        let Some(id) = self.open_id() else {
            return Ok(());
        };
        let current = self.nodes.connection().await?;
        let here = self.resume_at(&current, id.clone()).await;
        if here != Ok(Kept::WithQuorum)
            && let Ok(other) = self.nodes.alternative(&current).await
        {
            let there = self.resume_at(&other, id).await;
            if there.ok() > here.clone().ok() {
                self.nodes.adopt(other).await;
                return Ok(());
            }
        }
        here.map(drop)
    }

    async fn resume_at(&self, connection: &Connection, id: HeaderValue) -> Result<Kept, String> {
        let request = self.request_at(connection, Method::POST, "/", Some(&id), Some(BRIEF_WAIT));
        let response = clock::within(RESUME_TIMEOUT, request)
            .await
            .ok_or("timed out")??;
        // A token for a name overrides the id, and gets a new session.
        let exists = expect_found(&response)? && response.headers().get(REQUEST_ID) == Some(&id);
        let state = &mut *self.state.lock();
        match state {
            State::Open { id: current, .. } if *current != id => {}
            State::Open { confirmed, .. } if exists => *confirmed = clock::now(),
            State::Open { confirmed, .. } => {
                let cause = match confirmed.elapsed() {
                    gap if gap > 3 * KEEP_INTERVAL => {
                        format!("it could not be resumed for {} s", gap.as_secs())
                    }
                    _ => "its worker has stopped, it was ended, or the credential has another owner now".to_owned(),
                };
                let id = id.to_str().unwrap_or_default();
                tracing::warn!(
                    "the session is lost: {cause}; see `pontoon session explain {id}`. The next call fails, and later ones get a new session"
                );
                *state = State::Lost;
            }
            _ => {}
        }
        Ok(if response.headers().contains_key(NO_QUORUM) {
            Kept::WithoutQuorum
        } else {
            Kept::WithQuorum
        })
    }

    /// Ends the session, unless it has a name.
    pub(crate) async fn end(&self) {
        let state = std::mem::replace(&mut *self.state.lock(), State::Exiting);
        let (State::Open { id, .. }, None) = (state, &self.identity.session_name) else {
            return;
        };
        let delete = async {
            let first = self.request(Method::DELETE, "/", Some(&id), None).await;
            match first.and_then(|response| expect_found(&response)) {
                // The first node may have failed meanwhile.
                Err(_) => expect_found(&self.request(Method::DELETE, "/", Some(&id), None).await?),
                found => found,
            }
        };
        let ended = clock::within(END_TIMEOUT, delete).await;
        if let Err(cause) = ended.unwrap_or_else(|| Err("timed out".to_owned())) {
            tracing::warn!(
                cause,
                "cannot end the session; another one can take its slot soon"
            );
        }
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
        for (header, value) in [
            (ABSORB, Some(HeaderValue::from_static("true"))),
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

/// Whether an `nvcf-reqid` is that of a session. That of a stateless call has no region.
fn is_session(id: &HeaderValue) -> bool {
    let id = id
        .to_str()
        .ok()
        .and_then(|text| text.parse::<RequestId>().ok());
    id.and_then(RequestId::region).is_some()
}

/// Whether an absorbed call has found its session. Any other error is returned.
fn expect_found(response: &Response<Bytes>) -> Result<bool, String> {
    match response.status() {
        StatusCode::OK => Ok(true),
        _ if is_message_of(response.body(), Fault::SessionNotFound) => Ok(false),
        _ => Err(printable(&String::from_utf8_lossy(response.body()))),
    }
}
