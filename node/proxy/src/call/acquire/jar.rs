//! The session cookies of a request, and the changes that its response makes to them.
//!
//! `nvcf-request-id` is common to all functions and users of an origin. So each function and owner also has a cookie of its own.

use crate::call::rewrite::set_cookies::CookieUpdate;
use http::HeaderMap;
use pontoon_auth::Caller;
use pontoon_proto::cookies::{self, Scope};
use pontoon_proto::id::{FunctionId, RequestId};
use pontoon_raft::catalog::Catalog;

/// The number of cookies of functions and owners that a client keeps: about 1 KiB. A response also deletes at most this many.
const SCOPED_MAX: usize = 16;

/// The cookies of functions and owners in a request.
#[derive(Clone, Copy)]
pub(crate) struct Jar<'a> {
    headers: &'a HeaderMap,
    /// That of the call's function and owner. Before format 14, a node may exist that would forward it to workers.
    scope: Option<Scope>,
    /// The session that it names.
    pub(super) own: Option<RequestId>,
    count: usize,
}

impl<'a> Jar<'a> {
    pub(super) fn read(
        headers: &'a HeaderMap,
        caller: &Caller,
        function: FunctionId,
        catalog: &Catalog,
    ) -> Self {
        // Clients keep these names, so they must never change.
        let mixed = u128::from_le_bytes(caller.owner.0)
            ^ caller.tenant.0.as_u128().rotate_left(32)
            ^ function.0.as_u128();
        let scope = Scope(mixed as u64 ^ (mixed >> 64) as u64);
        let mut jar = Self {
            headers,
            scope: catalog.has_whole_records().then_some(scope),
            own: None,
            count: 0,
        };
        for (one, id) in cookies::scoped(headers) {
            jar.count += 1;
            jar.own = jar.own.or(id.filter(|_| one == scope));
        }
        jar
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether the cookie of another function or owner names a session.
    pub(super) fn has_for_other(&self, id: RequestId) -> bool {
        self.own != Some(id) && cookies::scoped(self.headers).any(|(_, one)| one == Some(id))
    }

    /// An update that sets the session's cookies, and deletes those beyond the limit: of ended sessions, and then the oldest.
    pub(super) fn update(&self, has_ended: impl Fn(RequestId) -> bool) -> CookieUpdate {
        let mut deleted = Vec::new();
        if self.count >= SCOPED_MAX {
            let others =
                cookies::scoped(self.headers).filter(|(scope, _)| Some(*scope) != self.scope);
            let mut others = Vec::from_iter(others.take(4 * SCOPED_MAX));
            let excess = (others.len() + 1)
                .saturating_sub(SCOPED_MAX)
                .min(SCOPED_MAX);
            if excess > 0 {
                others.sort_by_cached_key(|(_, id)| !id.is_none_or(&has_ended));
                deleted.extend(others[..excess].iter().map(|(scope, _)| *scope));
            }
        }
        CookieUpdate {
            scope: self.scope,
            deleted,
            ..CookieUpdate::default()
        }
    }
}
