//! Routes a call to its session on an inactive version. A version's state governs only new sessions and stateless calls (C-ERR-5).

use super::locate::Lookup;
use super::request;
use crate::call::Call;
use crate::call::connection::Pinned;
use crate::call::select::admit::CallSettings;
use pontoon_auth::Caller;
use pontoon_proto::head::Wanted;
use pontoon_proto::id::RequestId;
use pontoon_scheduler::{Relation, SessionService};

/// The terms of the inactive version on which the call's session runs, if any.
pub(in crate::call) fn terms_of_session<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    terms: &CallSettings,
) -> Option<CallSettings> {
    let has_session = |terms: &&CallSettings| {
        request::lookup(call, caller, terms, call.arrived_at)
            .is_ok_and(|lookup| lookup.has_session())
    };
    let found = terms.inactive.as_ref()?.iter().find(has_session)?;
    Some(found.for_call(&call.head))
}

impl<J: SessionService> Lookup<'_, J> {
    /// Whether the call belongs to a live session on one of its versions, by local state.
    fn has_session(&self) -> bool {
        let is_usable = |id: &RequestId| self.is_usable(*id);
        let cookies = Vec::from_iter(self.cookies());
        let is_shared = || {
            self.cx
                .sessions
                .shared(&self.request)
                .as_ref()
                .is_some_and(is_usable)
        };
        match self.head.session {
            Wanted::Named(id) => is_usable(&id),
            _ if self.request.name.is_some() => is_shared(),
            Wanted::Cookie if cookies.iter().any(is_usable) => true,
            Wanted::Cookie
                if cookies
                    .iter()
                    .any(|id| self.relation(*id) == Relation::OtherVersion) =>
            {
                false
            }
            Wanted::Cookie | Wanted::Any => {
                is_shared() || matches!(self.pinned(), Pinned::Session(id) if is_usable(&id))
            }
        }
    }
}
