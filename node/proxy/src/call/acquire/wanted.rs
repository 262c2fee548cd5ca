//! Decides which session a call asks for (C-RID-5): the token's session, `nvcf-reqid`, the session header, the name, the cookie
//! or the pin. [`super::locate`] then finds it. Also decides whether the call ends that session. Pure.

use crate::call::rewrite::envelope;
use crate::call::select::admit::CallSettings;
use http::{Method, request};
use pontoon_auth::Caller;
use pontoon_auth::TokenSession;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{self, Head, SESSION_NAME_MAX, Wanted};
use pontoon_proto::id::RequestId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Interface, SessionKey};
use pontoon_raft::directory::command::Name;
use std::borrow::Cow;
use std::sync::Arc;

/// The condition on which a call ends its session, if the session's version has a session header (C-APP-2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndCondition {
    Never,
    /// The call opens the session, which no client can find again unless the response has the header.
    UnlessIssued,
    /// The call is a `DELETE` with the header.
    IfAccepted,
}

/// Updates `head.session`, and returns the session's name if the call is routed by one.
pub(crate) fn choose(
    head: &mut Head<'_>,
    request: &request::Parts,
    caller: &Caller,
    terms: &CallSettings,
    catalog: &Catalog,
) -> Result<Option<Arc<Name>>, Fault> {
    let granted = caller.granted_session();
    if granted.is_none() && head.session_name.is_none() && terms.interfaces.iter().next().is_none()
    {
        return Ok(None);
    }
    if terms
        .versions
        .iter()
        .all(|version| catalog.stateless(version.id))
    {
        return granted.map_or(Ok(None), |_| Err(Fault::NoSessions));
    }
    let has_header = terms.interfaces.all(|one| one.session_header.is_some());
    if has_header {
        head.cookies.clear();
        if head.session == Wanted::Cookie {
            head.session = Wanted::Any;
        }
    }
    let is_personal = is_personal(terms);
    // The names of private sessions are scoped by owner. No client can send this name, because of its final space.
    let personal = |head: &mut Head<'_>| {
        let subject = caller.subject();
        let subject = &subject[..subject.floor_char_boundary(SESSION_NAME_MAX - 1)];
        Some(by_name(head, &format!("{subject} "), caller, terms))
    };
    let id = match (granted, head.session, enveloped(request, terms)) {
        (Some(TokenSession::Name(_)), ..) if is_personal => return Ok(personal(head)),
        (Some(TokenSession::Name(name)), ..) => {
            // A token is signed input like any other, so its name is validated too.
            let name = session_name(name.as_bytes()).ok_or(Fault::MalformedSessionName)?;
            // Such a worker takes the room from the path, which is forwarded unchanged.
            let by_path = |one: &Interface| matches!(one.session_key, Some(SessionKey::Path(_)));
            if terms.interfaces.all(by_path)
                && session_key(request, terms).is_some_and(|named| *named != *name.as_bytes())
            {
                return Err(Fault::NotAuthorized);
            }
            return Ok(Some(by_name(head, name, caller, terms)));
        }
        (Some(&TokenSession::Id(id)), ..) | (_, Wanted::Named(id), _) | (.., Some(Some(id))) => id,
        (.., Some(None)) if has_header => return Err(Fault::SessionNotFound),
        _ if is_personal => return Ok(personal(head)),
        _ => {
            let Some(name) = head
                .session_name
                .map(Cow::Borrowed)
                .or_else(|| session_key(request, terms))
            else {
                return Ok(None);
            };
            let name = session_name(&name).ok_or(Fault::MalformedSessionName)?;
            return Ok(Some(by_name(head, name, caller, terms)));
        }
    };
    head.session = Wanted::Named(id);
    Ok(None)
}

fn is_personal(terms: &CallSettings) -> bool {
    terms
        .interfaces
        .all(|one| one.session_key == Some(SessionKey::Subject))
}

/// Whether the caller's credential selects a session, which its other clients then share.
pub(crate) fn is_selected_by_credential(caller: &Caller, terms: &CallSettings) -> bool {
    caller.granted_session().is_some() || is_personal(terms)
}

/// When the call ends its session. `session` is from [`choose`].
pub(crate) fn ends(
    session: Wanted,
    request: &request::Parts,
    terms: &CallSettings,
    is_named: bool,
) -> EndCondition {
    match session {
        Wanted::Named(id)
            if request.method == Method::DELETE && enveloped(request, terms) == Some(Some(id)) =>
        {
            EndCondition::IfAccepted
        }
        Wanted::Any | Wanted::Cookie if !is_named => EndCondition::UnlessIssued,
        _ => EndCondition::Never,
    }
}

/// Validates a session's name. Outer whitespace is rejected: a worker would trim it, and see another name (C-FWD-13).
pub(crate) fn session_name(bytes: &[u8]) -> Option<&str> {
    head::name(bytes, SESSION_NAME_MAX).filter(|name| name.trim() == *name)
}

fn by_name(head: &mut Head<'_>, text: &str, caller: &Caller, terms: &CallSettings) -> Arc<Name> {
    head.session = Wanted::Any;
    Arc::new(Name {
        function: terms.function.id,
        tenant: caller.tenant,
        text: text.to_owned(),
    })
}

/// `None` without a session header, and `Some(None)` if its value has no valid envelope.
fn enveloped(request: &request::Parts, terms: &CallSettings) -> Option<Option<RequestId>> {
    let mut values = terms
        .interfaces
        .iter()
        .filter_map(|one| request.headers.get(one.session_header.as_deref()?));
    let value = values.find(|value| !value.is_empty())?;
    Some(envelope::open(value).map(|(id, _)| id))
}

/// The name in the header, query parameter or path segment that a version has as its session key.
fn session_key<'a>(request: &'a request::Parts, terms: &CallSettings) -> Option<Cow<'a, [u8]>> {
    let mut names =
        terms
            .interfaces
            .iter()
            .filter_map(|interface| match interface.session_key.as_ref()? {
                SessionKey::Header(header) => {
                    Some(request.headers.get(header)?.as_bytes().trim_ascii().into())
                }
                SessionKey::Subject => None,
                SessionKey::Path(number) => {
                    let segment = request.uri.path().split('/').nth(usize::from(*number))?;
                    Some(percent_encoding::percent_decode_str(segment).into())
                }
                SessionKey::Query(parameter) => {
                    let mut pairs = request
                        .uri
                        .query()?
                        .split('&')
                        .filter_map(|pair| pair.split_once('='));
                    pairs
                        .find(|(name, _)| decode(name) == parameter.as_bytes())
                        .map(|(_, value)| Cow::Owned(decode(value)))
                }
            });
    names.find(|name: &Cow<'a, [u8]>| !name.is_empty())
}

/// Decodes a part of a query to bytes. Decoding to text would give different invalid names the same replacement.
fn decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(&text.replace('+', " ")).collect()
}
