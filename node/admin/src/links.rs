//! Admin requests that create browser links, which are URLs with a session token (C-LNK-1), and rotate the secret of those
//! tokens (C-TOK-4).

use super::access::{Caller, bearer};
use super::keys::check_subject;
use super::{Context, GROUP_WAIT, socket};
use pontoon_auth::{
    LIFETIME_DEFAULT, LIFETIME_MAX, LinkBase, NODE_KEY_HASH, SUBJECT_MAX, SessionToken,
};
use pontoon_net::{clock, random};
use pontoon_proto::admin as pb;
use pontoon_proto::head;
use pontoon_proto::id::FunctionId;
use pontoon_proto::key::{self, KeyClass};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::Issued;
use pontoon_raft::catalog::command::{Command, Key, KeyKind, Role, TokenSecret};
use tonic::{Request, Response, Status};

/// How long one request waits for a certificate. It is below the timeout of `pontoon link`, which then repeats its request.
const CERTIFICATE_WAIT: std::time::Duration = std::time::Duration::from_secs(4);

impl Context {
    pub(super) async fn create_link(
        &self,
        request: Request<pb::CreateLinkRequest>,
    ) -> Result<Response<pb::Link>, Status> {
        let is_local = socket::local_user(&request).is_some();
        let secret = if is_local {
            ""
        } else {
            bearer(request.metadata())?
        };
        let hash = if is_local {
            NODE_KEY_HASH
        } else {
            key::hash(secret)
        };
        let admin = match key::check(secret) {
            Ok(KeyClass::Client) => None,
            _ => Some(self.admit_at_any_format(&request, Role::Admin).await?),
        };
        let catalog = self.cluster.catalog().read(GROUP_WAIT).await.map_err(|_| {
            Status::unavailable(format!(
                "this node can't reach a leader of the catalog: {}",
                self.advice()
            ))
        })?;
        let key = catalog.key_by_hash(&hash);
        let now = clock::unix_seconds();
        let caller = match (&admin, key) {
            (Some(admin), _) => admin.clone(),
            (None, Some(key)) if key.is_valid(now) && key.may_mint => Caller::of_client_key(key),
            (None, _) => {
                return Err(Status::permission_denied(
                    "links need an admin key, or a valid client key that was created with --may-mint",
                ));
            }
        };
        self.require_served_format().await?;
        let request = request.into_inner();
        let base = self.link_base.as_ref().ok_or_else(|| {
            Status::failed_precondition("links need a host name for each function: run `pontoon init --function-domain apps.example.com` on each node, with a domain of yours; that sets clients.function_domain")
        })?;
        let lifetime = match request.expires_in_seconds {
            0 => LIFETIME_DEFAULT,
            seconds @ ..=LIFETIME_MAX => seconds,
            _ => {
                return Err(Status::invalid_argument(
                    "a link is valid for at most 24 hours: specify a shorter lifetime",
                ));
            }
        };
        let subject = match request.subject.as_str() {
            "" => format!("link-{}", hex::encode(random::bytes::<8>())),
            subject => head::name(subject.as_bytes(), SUBJECT_MAX)
                .ok_or_else(|| {
                    Status::invalid_argument(
                        "subject must have at most 256 bytes and no control characters",
                    )
                })?
                .to_owned(),
        };
        check_subject(&subject)?;
        let function = function(&catalog, key.map(AsRef::as_ref), &request.function)?;
        if base.orders_certificates {
            self.await_certificate(base, function).await?;
        }
        let token = SessionToken {
            key: key.map(|key| key.id),
            function,
            function_epoch: catalog.function_epoch(function),
            subject,
            expires_unix: (now + lifetime)
                .min(key.and_then(|key| key.expires_unix).unwrap_or(u64::MAX)),
            session: None,
        };
        if catalog.token_secret().is_none() {
            self.write(&caller, set_secret(None), "").await?;
        }
        let secret = catalog
            .token_secret()
            .or_else(|| self.catalog().token_secret());
        let secret = secret.ok_or_else(|| {
            Status::unavailable(
                "this node has not received the secret of session tokens yet: retry",
            )
        })?;
        // A backend may mint any number of links, which would displace the operators' entries.
        if admin.is_some() {
            self.record(
                format!("create a link to function {}", token.function),
                &token.function.to_string(),
                &caller,
            )
            .await;
        }
        Ok(Response::new(pb::Link {
            url: base.url(token.function, &token.sign(secret, &hash)),
            subject: token.subject,
            expires_unix: token.expires_unix,
        }))
    }

    /// Has the certificate of a function's host ordered, and waits a while for it (O-ACM-2).
    async fn await_certificate(&self, base: &LinkBase, function: FunctionId) -> Result<(), Status> {
        let group = self.cluster.catalog();
        let name = base.host(function);
        let mut changed = group.changed();
        if let Some(request) = base.certificate_request(&group.state(), function) {
            let _or_repeated = group.propose(request, GROUP_WAIT).await;
        }
        let is_settled = |_: &u64| {
            let state = group.state();
            let host = state.acme().hosts.get(&name);
            let is_valid = |issued: &Issued| issued.not_after > clock::unix_seconds();
            host.is_some_and(|host| {
                host.issued.as_ref().is_some_and(is_valid) || !host.error.is_empty()
            })
        };
        let _or_pending = tokio::time::timeout(CERTIFICATE_WAIT, async {
            changed.wait_for(is_settled).await.is_ok()
        })
        .await;
        let state = group.state();
        let now = clock::unix_seconds();
        match state.acme().hosts.get(&name) {
            Some(host) if host.issued.as_ref().is_some_and(|one| one.not_after > now) => Ok(()),
            Some(host) if pontoon_acme::is_limited(state.acme(), host, now) => {
                Err(Status::failed_precondition(format!(
                    "the order of a certificate for {name} waits for the CA's rate limits: retry later"
                )))
            }
            Some(host) if !host.error.is_empty() => Err(Status::failed_precondition(format!(
                "the order of a certificate for {name} has failed: {}; check that *.{} resolves to the nodes, and run `pontoon \
                 cert renew {name}`",
                host.error, base.domain
            ))),
            _ => Err(Status::aborted(format!(
                "the certificate for {name} is being ordered: retry, or see `pontoon cluster health`"
            ))),
        }
    }

    pub(super) async fn rotate_token_secret(
        &self,
        caller: Caller,
        dry_run: bool,
    ) -> Result<Response<pb::RotateTokenSecretReply>, Status> {
        let written = self
            .write_or_check(&caller, set_secret(Some(caller.actor.clone())), "", dry_run)
            .await?;
        Ok(written.with(pb::RotateTokenSecretReply { rotated: !dry_run }))
    }
}

fn set_secret(rotated_by: Option<String>) -> Command {
    Command::SetTokenSecret {
        secret: TokenSecret(random::bytes()),
        rotated_by,
    }
}

/// The function with this id, name or alias. A client key finds only what it may call, and its own tenant's first.
fn function(catalog: &Catalog, key: Option<&Key>, text: &str) -> Result<FunctionId, Status> {
    let client = key.and_then(|key| match &key.kind {
        KeyKind::Client { tenant, functions } => Some((*tenant, functions)),
        KeyKind::Worker { .. } | KeyKind::Admin(_) => None,
    });
    let may_call = |id| {
        client.is_none_or(|(tenant, scope)| {
            catalog.may_call(tenant, id) && (scope.is_empty() || scope.contains(&id))
        })
    };
    let id = text.parse::<FunctionId>().ok();
    let named = catalog.functions().filter(|one| match id {
        Some(id) => one.id == id,
        None => one.name == text || catalog.aliases(one.id).iter().any(|alias| alias == text),
    });
    let (own, others): (Vec<_>, Vec<_>) = named
        .filter(|one| may_call(one.id))
        .partition(|one| client.is_some_and(|(tenant, _)| tenant == one.tenant));
    let mut found = if own.is_empty() { others } else { own };
    if found.is_empty() {
        found.extend(
            catalog
                .functions()
                .filter(|one| catalog.has_qualified_name(one, text) && may_call(one.id)),
        );
    }
    match found[..] {
        [only] => Ok(only.id),
        [] => Err(Status::not_found(format!(
            "there is no function {text:?} that this key may call: see `pontoon function list`"
        ))),
        _ => Err(Status::invalid_argument(format!(
            "several functions have the name {text:?}: give TENANT/NAME, or the id of one"
        ))),
    }
}
