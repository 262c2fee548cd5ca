//! `POST /.pontoon/tokens`: a backend mints a session token with its key (C-TOK-1).

use crate::call::acquire::wanted;
use crate::call::body::buffer::{self, Limits};
use crate::call::exchange::Exchange;
use crate::call::select::function_name;
use crate::call::stop::{CallError, Reason, Stop};
use crate::call::{Call, local};
use crate::telemetry::access_log::AccessLog;
use bytes::Bytes;
use http::{Response, StatusCode};
use pontoon_auth::Caller;
use pontoon_auth::{LIFETIME_DEFAULT, LIFETIME_MAX, SUBJECT_MAX, SessionToken, TokenSession};
use pontoon_auth::{SUBJECT_RULE, is_unambiguous_subject};
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_proto::head;
use pontoon_proto::id::RequestId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, TokenSecret};
use pontoon_scheduler::SessionService;
use serde::Deserialize;
use serde_json::json;
use std::borrow::Cow;

/// The maximum size of a request: the longest texts with every character escaped.
const BODY_MAX: usize = 8 << 10;

const USAGE: &str = r#"send a JSON object such as {"function": "NAME", "subject": "USER", "expires_in": 3600}, optionally with "session" or "name""#;

/// Unknown fields are rejected, because a mistyped `session` would yield a token with more rights.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MintRequest {
    function: Option<String>,
    subject: String,
    expires_in: Option<u64>,
    session: Option<String>,
    name: Option<String>,
}

/// A valid request.
struct ValidRequest {
    function: Option<String>,
    subject: String,
    lifetime: u64,
    session: Option<TokenSession>,
}

/// Validates a request. The error tells the client how to correct it.
fn parse(body: &[u8]) -> Result<ValidRequest, Cow<'static, str>> {
    let request: MintRequest = serde_json::from_slice(body).map_err(|_| USAGE)?;
    head::name(request.subject.as_bytes(), SUBJECT_MAX)
        .ok_or("subject must have 1 to 256 bytes and no control characters")?;
    if !is_unambiguous_subject(&request.subject) {
        return Err(format!("subject {SUBJECT_RULE}").into());
    }
    let lifetime = Some(request.expires_in.unwrap_or(LIFETIME_DEFAULT))
        .filter(|seconds| (1..=LIFETIME_MAX).contains(seconds));
    let session = match (request.session, request.name) {
        (None, None) => None,
        (Some(_), Some(_)) => return Err("give session or name, not both".into()),
        (Some(id), None) => {
            let id = id
                .parse::<RequestId>()
                .ok()
                .filter(|id| id.region().is_some());
            Some(TokenSession::Id(
                id.ok_or("session must be the nvcf-reqid of a session")?,
            ))
        }
        (None, Some(name)) => {
            wanted::session_name(name.as_bytes())
                .ok_or("name must have 1 to 256 bytes and no control characters, and must not start or end with whitespace")?;
            Some(TokenSession::Name(name))
        }
    };
    Ok(ValidRequest {
        function: request.function,
        subject: request.subject,
        lifetime: lifetime.ok_or("expires_in must be 1 to 86400 seconds")?,
        session,
    })
}

fn invalid(problem: &str) -> Response<Bytes> {
    local::text(
        StatusCode::BAD_REQUEST,
        format!("invalid token request: {problem}"),
    )
}

pub(in crate::call) async fn respond<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    caller: &Caller,
    log: &mut AccessLog,
) -> Stop {
    mint(call, exchange, caller, log)
        .await
        .map_or_else(|stop| stop, |response| Stop::Respond(Box::new(response)))
}

async fn mint<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    caller: &Caller,
    log: &mut AccessLog,
) -> Result<Response<Bytes>, Stop> {
    let cx = call.cx;
    let catalog = cx.catalog.state();
    let Some(key) = caller
        .key()
        .filter(|key| catalog.key(*key).is_some_and(|key| key.may_mint))
        .and_then(|key| catalog.key(key))
    else {
        let reason = Reason::Logged("only a key with --may-mint mints session tokens");
        return Err(CallError::because(Fault::NotAuthorized, reason).into());
    };
    let user = (caller.tenant, caller.owner);
    let body = buffer::read(call, exchange, user, BODY_MAX, Limits::Reject).await?;
    let wanted = match parse(&body) {
        Ok(wanted) => wanted,
        Err(problem) => return Ok(invalid(&problem)),
    };
    let function = match (&wanted.function, caller.only_function()) {
        (Some(name), _) => {
            let find = |catalog: &Catalog| {
                let function = function_name::by_name(catalog, caller, name)?;
                match (
                    caller.may_invoke(function),
                    catalog.may_call(caller.tenant, function),
                ) {
                    (false, _) => Err(Fault::NotAuthorized),
                    (_, false) => Err(Fault::FunctionNotFound),
                    _ => Ok(function),
                }
            };
            call.cx.in_catalog(find).await?
        }
        (None, Some(function)) => function,
        (None, None) => return Ok(invalid(USAGE)),
    };
    log.function = Some(function);
    let token = SessionToken {
        key: Some(key.id),
        function,
        function_epoch: cx.catalog.state().function_epoch(function),
        subject: wanted.subject,
        expires_unix: (clock::unix_seconds() + wanted.lifetime)
            .min(key.expires_unix.unwrap_or(u64::MAX)),
        session: wanted.session,
    };
    let text = token.sign(token_secret(call).await?, &key.hash);
    let base = cx.link_base.as_ref();
    if let Some(request) = base.and_then(|base| base.certificate_request(&catalog, function)) {
        // If this fails, the next token repeats it.
        let replica = std::sync::Arc::clone(&cx.catalog);
        let write = async move { drop(replica.write(request).await) };
        pontoon_net::tasks::spawn(
            pontoon_net::tasks::Kind::Worker,
            "certificate request",
            write,
        );
    }
    let url = cx.link_base.as_ref().map(|base| base.url(function, &text));
    Ok(local::json(
        StatusCode::OK,
        &json!({"token": text, "expires_at": token.expires_unix, "url": url}),
    ))
}

/// The signing secret, which the cluster's first token creates.
async fn token_secret<J: SessionService>(call: &Call<'_, J>) -> Result<(u64, TokenSecret), Fault> {
    if let Some(secret) = call.cx.catalog.state().token_secret() {
        return Ok(secret);
    }
    let create = Command::SetTokenSecret {
        secret: TokenSecret(random::bytes()),
        rotated_by: None,
    };
    let catalog = call.cx.catalog.write(create).await;
    catalog
        .and_then(|catalog| catalog.token_secret())
        .ok_or(Fault::DirectoryUnavailable)
}
