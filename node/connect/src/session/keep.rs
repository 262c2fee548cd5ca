//! Resumes the session regularly, detects its loss, and ends it (C-LOC-1, C-LOC-2).

use super::{BRIEF_WAIT, Session, State, is_message_of};
use crate::nodes::Connection;
use crate::options::read_credential;
use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode};
use pontoon_net::clock;
use pontoon_proto::connect::printable;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{NO_QUORUM, REQUEST_ID};
use pontoon_proto::id::RequestId;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::sleep;

/// The interval at which the session is resumed. Its window keeps the slot in between, however short `--idle` is.
const KEEP_INTERVAL: Duration = Duration::from_secs(4);

/// The timeout of a resume, whose node may have become unresponsive.
const RESUME_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for ending the session.
const END_TIMEOUT: Duration = Duration::from_secs(15);

/// How a node has responded to a resume, the worse first.
#[derive(Clone, PartialEq, PartialOrd)]
enum Kept {
    /// The other nodes may reassign the slot.
    WithoutQuorum,
    WithQuorum,
}

impl Session {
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
                *state = self.opened(served);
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
        let credential = self.credential();
        let request = self.request_at(connection, Method::POST, "/", Some(&id), Some(BRIEF_WAIT));
        let response = clock::within(RESUME_TIMEOUT, request)
            .await
            .ok_or("timed out")??;
        let is_found = expect_found(&response)?;
        let window = Duration::from_secs(self.identity.window.into());
        // A token for a name overrides the id, and gets a new session.
        let exists = is_found && response.headers().get(REQUEST_ID) == Some(&id);
        let state = &mut *self.state.lock();
        match state {
            State::Open { id: current, .. } if *current != id => {}
            State::Open { .. } if exists => {
                *state = State::Open {
                    id,
                    confirmed: clock::now(),
                    by: credential,
                }
            }
            // A private session looks lost to another user's credential, which may be in the file by mistake.
            State::Open { confirmed, by, .. }
                if !is_found && *by != credential && confirmed.elapsed() < window =>
            {
                return Err("the new credential does not find the session".to_owned());
            }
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
