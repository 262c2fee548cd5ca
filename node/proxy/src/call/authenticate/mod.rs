//! Identifies the caller: from the connection's cache, by its [`credential`], by one in a place of [`last_resort`], or by a browser's
//! [`link`]. A request without any may run as a [`public`] key.
//!
//! A front end's key may name its user in a [`user_header`]. A client without a credential may ask for the metadata of a [`resource`].

mod credential;
pub(super) mod link;
mod public;
pub(super) mod resource;
mod user_header;

use super::Call;
use super::cached_auth::CachedAuth;
use super::last_resort;
use super::progress::Progress;
use super::rewrite::request_head::CredentialSource;
use super::stop::{CallError, Reason, Stop};
use credential::UnknownIssuer;
use pontoon_auth::Caller;
use pontoon_auth::Rejected;
use pontoon_auth::is_unambiguous_subject;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Head;
use pontoon_proto::key;
use pontoon_scheduler::SessionService;
use std::sync::Arc;

const SECRET_IN_URL: &str = "a key in a URL is not accepted, because URLs get logged; send it in a header, or use a session token in a WebSocket's URL";

/// An authenticated caller.
pub(super) struct Identity {
    pub(super) caller: Caller,
    pub(super) source: CredentialSource,
    /// The connection's cache, if the caller is from there.
    pub(super) cached: Option<Arc<CachedAuth>>,
}

pub(super) async fn authenticate<J: SessionService>(
    call: &Call<'_, J>,
    progress: &mut Progress<'_>,
) -> Result<Identity, Stop> {
    let cx = call.cx;
    if let Some(reason) = cx.catalog.stale() {
        return Err(CallError::because(Fault::DirectoryUnavailable, Reason::Logged(reason)).into());
    }
    if let Some(token) = link::token(call) {
        let (caller, redirect) = Box::pin(link::open(call, token))
            .await
            .map_err(|rejected| progress.rejected(rejected))?;
        progress.authenticated(&caller);
        return Err(Stop::Respond(Box::new(redirect)));
    }
    if let Some(mut identity) = from_cache(call) {
        let named = user_header::apply(&mut identity.caller, &call.parts.headers);
        progress.authenticated(&identity.caller);
        return Ok(named.map(|()| identity)?);
    }
    // Boxed, because most calls are cached.
    let mut identity = Box::pin(identify(call, &call.head))
        .await
        .map_err(|rejected| reject(call, progress.rejected(rejected)))?;
    if !is_unambiguous_subject(identity.caller.subject()) {
        let reason = "the credential's subject would reach workers as another subject";
        return Err(CallError::because(Fault::InvalidCredential, Reason::Logged(reason)).into());
    }
    let named = user_header::apply(&mut identity.caller, &call.parts.headers);
    progress.authenticated(&identity.caller);
    named?;
    call.registration.set_caller(&identity.caller, None);
    Ok(identity)
}

/// The response to a request without a valid credential.
fn reject<J: SessionService>(call: &Call<'_, J>, rejected: Rejected) -> Stop {
    let is_invalid = matches!(
        rejected.fault,
        Fault::NoCredential | Fault::InvalidCredential
    );
    if (is_invalid || rejected.lacks_scopes_of.is_some())
        && let Some(response) = resource::metadata(call)
    {
        return Stop::Respond(Box::new(response));
    }
    if rejected.fault == Fault::NoCredential
        && last_resort::in_query(&call.parts.uri).next().is_some()
    {
        return CallError::because(rejected.fault, Reason::Public(SECRET_IN_URL)).into();
    }
    rejected.into()
}

fn from_cache<J: SessionService>(call: &Call<'_, J>) -> Option<Identity> {
    let cached = call.connection.cached_auth()?;
    let caller = cached
        .caller(&call.head, &call.cx.catalog.state(), clock::unix_seconds())?
        .clone();
    call.cx.counters.key_uses.note(caller.key()?);
    Some(Identity {
        caller,
        source: call.credential,
        cached: Some(cached),
    })
}

/// Authenticates by the usual credential headers. If they contain neither a valid credential nor one of Pontoon's,
/// `authorization` belongs to the worker, and the sources of last resort are used instead (C-KEY-7).
pub(super) async fn identify<J: SessionService>(
    call: &Call<'_, J>,
    head: &Head<'_>,
) -> Result<Identity, Rejected> {
    let is_own = head
        .credential
        .is_ok_and(|credential| credential.starts_with(key::PREFIX));
    let stranger = if is_own { None } else { public::caller(call) };
    // Many webhooks have a JWT of their own, and must not wait for the catalog's leader.
    let unknown_issuer = stranger
        .as_ref()
        .map_or(UnknownIssuer::Confirm, |_| UnknownIssuer::Reject);
    let usual = credential::authenticate(call.cx, head, unknown_issuer).await;
    let may_be_valid = matches!(&usual, Err(rejected) if rejected.fault == Fault::Unchecked);
    let (source, caller) = match (call.last_resort, stranger) {
        _ if is_own || usual.is_ok() => (call.credential, usual),
        (Some(secret), _) => {
            let caller = credential::by_key_or_session_token(call.cx, secret).await;
            // An application behind a link may use the tokens of another cluster.
            if caller.is_err()
                && let Some(linked @ Ok(_)) = link::by_cookie(call).await
            {
                (CredentialSource::Cookie, linked)
            } else {
                (CredentialSource::LastResort, caller)
            }
        }
        (None, Some(stranger)) if !may_be_valid => {
            stranger
                .key()
                .inspect(|key| call.cx.counters.key_uses.note(*key));
            (CredentialSource::None, Ok(stranger))
        }
        (None, _) => (
            CredentialSource::Cookie,
            link::by_cookie(call).await.unwrap_or(usual),
        ),
    };
    Ok(Identity {
        caller: caller?,
        source,
        cached: None,
    })
}
