//! Handles the absorbed calls with which `pontoon connect` checks its options, and opens and keeps its session (C-ABS-4).

use super::locate::Lookup;
use crate::call::stop::CallError;
use http::{HeaderMap, Method, request};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Head, KEEPALIVE, Wanted};
use pontoon_proto::id::RequestId;
use pontoon_scheduler::SessionService;
use std::time::Duration;

/// The purpose of a keepalive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keepalive {
    /// It has no time to wait, so it only checks the credential and the function.
    Check,
    Open,
    /// It has this id. A token may select another session.
    Resume(RequestId),
}

impl Keepalive {
    /// Reads an absorbed call; `None` if it is no keepalive.
    pub(crate) fn of(request: &request::Parts) -> Option<Self> {
        if request.method != Method::POST || !request.headers.contains_key(KEEPALIVE) {
            return None;
        }
        let head = Head::read(&request.headers);
        Some(match (head.session, head.timeout) {
            (Wanted::Named(id), _) => Self::Resume(id),
            (_, Some(Duration::ZERO)) => Self::Check,
            _ => Self::Open,
        })
    }
}

impl<J: SessionService> Lookup<'_, J> {
    /// Returns the session that it has opened or found.
    pub(crate) async fn keep_alive(
        &mut self,
        keepalive: Keepalive,
    ) -> Result<Option<RequestId>, CallError> {
        let request = &mut self.request;
        let own = request
            .versions
            .iter()
            .map(|version| Duration::from_millis(version.window_ms))
            .max();
        request.window = request
            .window
            .map(|window| window.max(own.unwrap_or_default()));

        let id = match (keepalive, self.head.session) {
            (_, Wanted::Named(id)) => id,
            (Keepalive::Check, _) => return Ok(None),
            (Keepalive::Resume(id), _) if self.has_name(id).await? => id,
            (Keepalive::Resume(id), _) => return Err(self.not_found(&[id], false).await),
            (Keepalive::Open, _) => return self.absorb(&Method::POST).await,
        };
        let exists = self.cx.sessions.delays_stop(id) && self.is_usable(id)
            || self
                .visit_or_wait(id)
                .await
                .map_err(|fault| CallError::of(id, fault))?;
        if exists {
            Ok(Some(id))
        } else {
            Err(self.not_found(&[id], false).await)
        }
    }

    /// Whether a session exists. A keepalive doesn't need the session, so it waits for a dormant worker as for an unreachable one.
    async fn visit_or_wait(&self, id: RequestId) -> Result<bool, Fault> {
        let sessions = &self.cx.sessions;
        loop {
            // An existing tunnel would make a visit succeed.
            let was_dormant = sessions.is_dormant(id);
            match self.visit(id).await {
                Ok(None) => return Ok(false),
                Ok(Some(_)) | Err(Fault::NoWorkerInTime)
                    if was_dormant || sessions.is_dormant(id) => {}
                visited => return visited.map(|_| true),
            }
            sessions.await_revival(id, self.request.deadline).await;
            if sessions.is_dormant(id) {
                return Err(Fault::NoWorkerInTime);
            }
        }
    }

    /// Rejects a call with a token for a name if the session with its id has ended, before it runs in the name's next one.
    pub(crate) async fn check_name(&self, headers: &HeaderMap) -> Result<(), CallError> {
        match Head::read(headers).session {
            Wanted::Named(id) if !self.has_name(id).await? => {
                Err(self.not_found(&[id], false).await)
            }
            _ => Ok(()),
        }
    }

    /// Whether a session is the one with the name that the call's token grants.
    async fn has_name(&self, id: RequestId) -> Result<bool, CallError> {
        let sessions = &self.cx.sessions;
        Ok(sessions.shared(&self.request) == Some(id)
            || sessions.named(&self.request).await? == Some(id))
    }
}
