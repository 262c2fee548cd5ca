//! Keeps a session name unique across regions (C-NAM-3, H-43).
//!
//! A session has its name in its own directory. The directory that holds a function's names also has a claim for each name whose
//! session is elsewhere. A claim names that session's id, so it permits exactly one open, and a tombstone revokes it.
//!
//! A session that a directory has preempted or expired leaves a claim too: a partitioned node may still serve it. So does one whose
//! state is being [saved](super::saves).

use super::command::{Binding, Claim, EndReason, Name, NameClaim, Owner, Reply};
use super::names::Scoped;
use super::{Directory, Step};
use crate::format::CLAIMS_FORMAT;
use imbl::OrdMap;
use pontoon_proto::id::RequestId;
use std::sync::Arc;

/// The `id` and the `end` of a [`Claim`].
type Claimant = (RequestId, Option<(Binding, EndReason)>);

pub(super) type Claims = OrdMap<Scoped, Claimant>;

fn claim(((name, owner), &(id, end)): (&Scoped, &Claimant)) -> Claim {
    Claim {
        name: Arc::clone(name),
        owner: *owner,
        id,
        end,
    }
}

impl Directory {
    /// The claim that keeps this caller from opening a session with a name.
    pub fn claim(&self, name: &Arc<Name>, caller: Owner) -> Option<Claim> {
        let find = |owner| self.claims.get_key_value(&(Arc::clone(name), owner));
        find(Some(caller)).or_else(|| find(None)).map(claim)
    }

    /// All claims.
    pub fn claims(&self) -> impl Iterator<Item = Claim> {
        self.claims.iter().map(claim)
    }
}

impl Step<'_> {
    pub(super) fn claim_for(&mut self, id: RequestId, claim: NameClaim) -> Reply {
        match self.claim_name(id, claim) {
            Ok(name) => self
                .state
                .claims
                .extend(name.map(|name| (name, (id, None)))),
            Err(reply) => return reply,
        }
        Reply::Done
    }

    pub(super) fn release_claims(&mut self, claims: Vec<Claim>) -> Reply {
        for Claim {
            name, owner, id, ..
        } in claims
        {
            let key = (name, owner);
            if self.state.claims.get(&key).is_some_and(|(of, _)| *of == id)
                && !self.state.is_saving(id)
            {
                self.state.claims.remove(&key);
            }
        }
        Reply::Done
    }

    /// Keeps the name of a session that is about to end, if its clients may not notice that.
    pub(super) fn keep_name(&mut self, id: RequestId, reason: EndReason) {
        if self.state.format >= CLAIMS_FORMAT
            && matches!(
                reason,
                EndReason::Preempted | EndReason::Expired | EndReason::MaxAge
            )
            && let Some(session) = self.state.sessions.get(&id)
            && let Some(name) = session.name.as_deref()
        {
            let end = session.binding().map(|binding| (binding, reason));
            self.state.claims.insert(name.clone(), (id, end));
        }
    }
}
