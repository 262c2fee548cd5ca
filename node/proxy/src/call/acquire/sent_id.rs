//! Keeps a client that sends a session's id from reaching that session in any other way (C-PIN-5). Its next call without an id may be
//! another user's.

use super::locate::Lookup;
use crate::call::rewrite::set_cookies::CookieUpdate;
use crate::call::select::browser;
use http::header::REFERER;
use http::request;
use pontoon_auth::SessionScope;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_raft::catalog::command::Pin;
use pontoon_scheduler::{CallRequest, Relation, SessionService};

impl<J: SessionService> Lookup<'_, J> {
    /// The id that the call has sent, if it could have used a strict pin instead. `version` is the session's, if that is known.
    fn strict_id(&self, version: Option<VersionId>) -> Option<RequestId> {
        let mut versions = self.request.versions.iter();
        self.sent_id.filter(|_| {
            self.pins
                && versions
                    .any(|one| one.pin == Pin::Strict && version.is_none_or(|id| id == one.id))
        })
    }

    /// Ends the strict pin of the session whose id the call has sent, on any connection.
    pub(super) fn end_pin(&self) {
        if let Some(id) = self.strict_id(None) {
            self.cx.strict_pins.end(id, &self.key);
        }
    }

    /// The changes to the client's cookies.
    pub(super) fn cookie_update(
        &self,
        request: &request::Parts,
        version: Option<VersionId>,
    ) -> CookieUpdate {
        let mut update = self.jar.update(|id| self.relation(id) == Relation::Unknown);
        // A page's images and WebSockets can't send the id, so they need the cookie.
        let is_from_page = || browser::is_browser(request) || request.headers.contains_key(REFERER);
        if let Some(id) = self.strict_id(version).filter(|_| !is_from_page()) {
            update.is_withheld = true;
            update.deletes_common = self.head.cookies.contains(&id);
            update
                .deleted
                .extend(update.scope.filter(|_| self.jar.own == Some(id)));
        } else if let Some(id) = self
            .sent_id
            .filter(|_| self.request.reach == SessionScope::Minter)
        {
            // The cookie of a token's session would be of no use to its key.
            let by_cookie = CallRequest {
                reach: self.key.reach,
                ..self.request.clone()
            };
            update.is_withheld = self.cx.sessions.relation(id, &by_cookie) == Relation::Private;
        }
        update
    }
}
