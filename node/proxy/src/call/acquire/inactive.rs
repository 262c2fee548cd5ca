//! Routes a call to its session on an inactive version. A version's state governs only new sessions and stateless calls (C-ERR-5).

use super::locate::Lookup;
use crate::call::connection::Pinned;
use crate::session::{Relation, SessionService};
use pontoon_proto::head::Wanted;
use pontoon_proto::id::RequestId;

impl<J: SessionService> Lookup<'_, J> {
    /// Whether the call belongs to a live session on one of its versions, by local state.
    pub(crate) fn has_session(&self) -> bool {
        let is_usable = |id: &RequestId| self.is_usable(*id);
        let cookies = &self.head.cookies;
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
