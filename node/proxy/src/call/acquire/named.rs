//! Finds, opens and ends named sessions, which a call selects by a name instead of an id (C-NAM).

use super::locate::{ATTEMPTS, Located, Lookup};
use crate::call::stop::{CallError, Reason};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_scheduler::SessionService;

const NAME_TAKEN: &str = "another user has a session with this name; a version with --shared lets users share it, and one with --private \
                          gives each user their own";

impl<J: SessionService> Lookup<'_, J> {
    /// Joins or opens the named session. Fails with `SessionNotFound` if it exists and the caller may not use it.
    pub(crate) async fn locate_by_name(&self) -> Result<Located<J::Handle>, CallError> {
        for _ in 0..ATTEMPTS {
            if let Some(id) = self.cx.sessions.shared(&self.request) {
                if let Some(located) = self.join(id).await? {
                    return Ok(located);
                }
                self.check_access(id)?;
            }
            match self.find_pinned_or_open().await {
                Ok(Some(located)) => return Ok(located),
                // Another call has opened it first, or it has ended already.
                Ok(None)
                | Err(CallError {
                    fault: Fault::SessionNotFound,
                    ..
                }) => {}
                Err(error) => return Err(error),
            }
        }
        Err(Fault::NoWorkerInTime.into())
    }

    /// Finds or opens the named session for an absorbed call, which is not forwarded.
    pub(crate) async fn absorb_by_name(&self) -> Result<RequestId, CallError> {
        let id = self.cx.sessions.absorb(&self.request).await?;
        self.check_access(id).map(|()| id)
    }

    pub(crate) async fn release_by_name(&self) -> Result<(), CallError> {
        let id = self.cx.sessions.named(&self.request).await?;
        let id = id.ok_or(Fault::SessionNotFound)?;
        self.check_access(id)?;
        Ok(self.cx.sessions.release(id, &self.request).await?)
    }

    fn check_access(&self, id: RequestId) -> Result<(), CallError> {
        if self.is_of_another_owner(id) {
            Err(CallError::because(
                Fault::SessionNotFound,
                Reason::Public(NAME_TAKEN),
            ))
        } else if self.relation(id).is_denied() {
            Err(Fault::SessionNotFound.into())
        } else {
            Ok(())
        }
    }
}
