//! Reads the user that a front end's key names in a request header (C-USR-6).

use crate::call::stop::{CallError, Reason};
use http::HeaderMap;
use pontoon_auth::{Caller, SUBJECT_MAX, is_unambiguous_subject};
use pontoon_proto::fault::Fault;

/// Makes the named user the caller. An empty header names none.
pub(super) fn apply(caller: &mut Caller, headers: &HeaderMap) -> Result<(), CallError> {
    let Some(name) = caller.user_header() else {
        return Ok(());
    };
    let malformed = |reason| CallError::because(Fault::MalformedUser, Reason::Public(reason));
    let mut values = headers.get_all(name).iter();
    let value = values.next();
    if values.next().is_some() {
        return Err(malformed("send the key's user header only once"));
    }
    let Some(value) = value.filter(|value| !value.is_empty()) else {
        return Ok(());
    };
    let user = str::from_utf8(value.as_bytes())
        .ok()
        .filter(|user| user.len() <= SUBJECT_MAX && is_unambiguous_subject(user));
    let rule = "the key's user header must have at most 256 bytes of UTF-8, without outer whitespace, control characters or percent-encoded letters";
    caller.name_user(user.ok_or_else(|| malformed(rule))?);
    Ok(())
}
