//! Sets and deletes the session cookies in a response (C-RSP-2, C-RSP-3). Pure.

use http::header::{HeaderMap, HeaderValue, SET_COOKIE};
use pontoon_proto::cookies::{COOKIE_NAME, Scope};
use pontoon_proto::id::RequestId;

/// The changes that a call's response makes to its client's cookies.
#[derive(Debug, Default)]
pub(crate) struct CookieUpdate {
    /// The cookie of the call's function and owner; `None` before format 14.
    pub(crate) scope: Option<Scope>,
    /// The session's cookies are not set.
    pub(crate) is_withheld: bool,
    /// `nvcf-request-id` is deleted.
    pub(crate) deletes_common: bool,
    pub(crate) deleted: Vec<Scope>,
}

impl CookieUpdate {
    /// Appends to the worker's cookies, and returns whether it has. `session` is set if the connection lacks that one's cookies.
    pub(crate) fn apply(
        &self,
        headers: &mut HeaderMap,
        session: Option<RequestId>,
        attributes: &str,
    ) -> bool {
        let before = headers.len();
        let mut append = |text: String| {
            if let Ok(value) = HeaderValue::try_from(text) {
                headers.append(SET_COOKIE, value);
            }
        };
        if self.deletes_common {
            // Older cookies need the first form, byte for byte.
            append(format!("{COOKIE_NAME}=; Max-Age=0"));
            append(format!("{COOKIE_NAME}=; Max-Age=0; {attributes}"));
        }
        for scope in &self.deleted {
            append(format!("{scope}=; Max-Age=0; {attributes}"));
        }
        if let Some(session) = session.filter(|_| !self.is_withheld) {
            append(format!("{COOKIE_NAME}={session}; {attributes}"));
            if let Some(scope) = self.scope {
                append(format!("{scope}={session}; {attributes}"));
            }
        }
        headers.len() > before
    }
}
