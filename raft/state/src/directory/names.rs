//! A directory's index of named sessions: claims a name for a new session, finds a session by name, and retires a function's
//! names when they leave this region.
//!
//! A name is unique within its function and tenant. That of a private session is unique within its owner too, and is found before
//! one that is not private. Across regions, [`super::claims`] keep it unique.

use super::command::{Name, NameClaim, Owner, Reply};
use super::{Directory, Session, Step};
use pontoon_proto::id::{FunctionId, RequestId, TenantId};
use std::sync::Arc;
use uuid::Uuid;

/// A name, with its owner if the session is private.
pub(super) type Scoped = (Arc<Name>, Option<Owner>);

impl Directory {
    /// The name of a session.
    pub fn name_of(&self, id: RequestId) -> Option<&Arc<Name>> {
        Some(&self.sessions.get(&id)?.name.as_ref()?.0)
    }

    /// The live session that this caller means by a name.
    pub fn named(&self, name: &Arc<Name>, caller: Owner) -> Option<&Session> {
        let find = |owner| self.session(*self.indexes.names.get(&(Arc::clone(name), owner))?);
        find(Some(caller)).or_else(|| find(None))
    }

    /// Whether this directory rejects the names of a function that are claimed under this epoch.
    pub fn has_retired(&self, function: FunctionId, epoch: u64) -> bool {
        let retired = self.retired_names.get(&function);
        retired.is_some_and(|retired| epoch <= *retired)
    }

    /// Whether a function has live named sessions, or claims.
    pub fn has_names(&self, function: FunctionId) -> bool {
        let first = Name {
            function,
            tenant: TenantId(Uuid::nil()),
            text: String::new(),
        };
        let from = (Arc::new(first), None)..;
        let names = self.indexes.names.range(from.clone());
        let mut names = names.take_while(|((name, _), _)| name.function == function);
        let claim = self.claims.range(from).next();
        names.any(|(_, id)| self.session(*id).is_some())
            || claim.is_some_and(|((name, _), _)| name.function == function)
    }
}

impl Step<'_> {
    /// Gives a session its name.
    pub(super) fn set_name(&mut self, id: RequestId, name: Scoped) {
        // A session of a lost worker has ended, but keeps its record until it is swept.
        let ended = self.state.indexes.names.insert(name.clone(), id);
        for (id, name) in [(ended, None), (Some(id), Some(Arc::new(name)))] {
            if let Some(session) = id.and_then(|id| self.state.sessions.get_mut(&id)) {
                Arc::make_mut(session).name = name;
            }
        }
    }

    /// The name to record for session `id`; `None` if it has the name already. The error is the reply if the name is taken or
    /// retired.
    pub(super) fn claim_name(
        &self,
        id: RequestId,
        claim: NameClaim,
    ) -> Result<Option<Scoped>, Reply> {
        let NameClaim {
            name,
            caller,
            private,
            epoch,
        } = claim;
        match self.state.named(&name, caller) {
            Some(other) if other.id != id => return Err(Reply::Shared(other.id)),
            Some(_) => return Ok(None),
            None => {}
        }
        if self.state.has_retired(name.function, epoch) {
            return Err(Reply::Stale);
        }
        let claim = self.state.claim(&name, caller);
        let scoped = (name, private.then_some(caller));
        let unswept = self.state.indexes.names.get(&scoped);
        if claim.is_some_and(|other| other.id != id)
            || unswept.is_some_and(|other| self.state.is_saving(*other))
        {
            return Err(Reply::InUse);
        }
        Ok(Some(scoped))
    }

    /// Rejects further names of this epoch, unless the function has named sessions.
    pub(super) fn retire_names(&mut self, function: FunctionId, epoch: u64) -> Reply {
        if self.state.has_names(function) {
            return Reply::InUse;
        }
        self.fence_names(function, epoch)
    }

    pub(super) fn fence_names(&mut self, function: FunctionId, epoch: u64) -> Reply {
        let retired = self.state.retired_names.entry(function).or_default();
        *retired = epoch.max(*retired);
        Reply::Done
    }
}
