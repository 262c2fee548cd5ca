//! Admin requests that create and revoke keys.

use super::access::Caller;
use super::lookup::function_for;
use super::read::parse;
use super::write::{Written, atomic, unknown};
use super::{Context, public_routes, view};
use pontoon_auth::{SUBJECT_RULE, is_unambiguous_subject};
use pontoon_net::{clock, random};
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, KeyId};
use pontoon_proto::key::{self, KeyClass};
use pontoon_raft::catalog::command::{Command, Key, KeyKind, Role};
use pontoon_raft::catalog::public_hash;
use serde::{Deserialize, Serialize};
use tonic::{Response, Status};

/// A hash, in hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct KeyHash(pub(super) [u8; 32]);

impl From<KeyHash> for String {
    fn from(KeyHash(bytes): KeyHash) -> String {
        hex::encode(bytes)
    }
}

impl TryFrom<String> for KeyHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<KeyHash, &'static str> {
        let bytes = hex::FromHex::from_hex(text);
        Ok(KeyHash(
            bytes.map_err(|_| "a hash must have 64 hexadecimal digits")?,
        ))
    }
}

impl Context {
    pub(super) async fn create_key(
        &self,
        caller: Caller,
        mut request: pb::CreateKeyRequest,
    ) -> Result<Response<pb::CreateKeyReply>, Status> {
        if request.kind == "worker" && !request.version_id.is_empty() {
            request.version_id = self
                .version_named("version_id", &request.version_id)?
                .to_string();
        }
        if matches!(&*request.kind, "client" | "worker") {
            let tenant = self.tenant_id("tenant_id", &request.tenant_id)?;
            request.tenant_id = tenant.to_string();
            for text in &mut request.function_ids {
                *text = function_for(&self.catalog(), tenant, "function_ids", text)?.to_string();
            }
        }
        let (class, kind) = key_kind(&request)?;
        if class == KeyClass::Client {
            check_subject(&request.subject)?;
        }
        if request.expires_unix != 0 && request.expires_unix <= clock::unix_seconds() {
            return Err(Status::invalid_argument(
                "expires_unix is in the past: give a future time in seconds since 1970, or 0 for never",
            ));
        }
        let id = KeyId::from_random(random::bytes());
        let secret = (!request.public).then(|| key::mint(class, random::bytes()));
        let hash = secret
            .as_ref()
            .map_or_else(|| public_hash(id), |secret| key::hash(secret.expose()));
        let key = resolve(&request, Key::new(id, kind, hash, caller.actor.clone()));
        public_routes::check_stateless(&self.catalog(), &key)
            .map_err(Status::failed_precondition)?;
        let written = self
            .write(&caller, key.clone().into(), &id.to_string())
            .await?;
        let catalog = self.catalog();
        let key = catalog.key(id).map_or(&key, AsRef::as_ref);
        let function = key.only_function().filter(|_| key.public).into_iter();
        let routes = function.flat_map(|function| {
            public_routes::of_key(&catalog, self.link_base.as_ref(), function, key)
        });
        Ok(written.with(pb::CreateKeyReply {
            key: Some(view::key(&catalog, key)),
            secret: secret
                .map(|secret| secret.expose().into())
                .unwrap_or_default(),
            public_routes: routes.collect(),
        }))
    }

    pub(super) async fn revoke_key(
        &self,
        caller: Caller,
        request: pb::RevokeKeyRequest,
    ) -> Result<Response<pb::Key>, Status> {
        let id: KeyId = match (request.id.is_empty(), request.sha256.is_empty()) {
            (_, true) => parse("id", &request.id)?,
            (true, false) => {
                let KeyHash(hash) = request
                    .sha256
                    .try_into()
                    .map_err(Status::invalid_argument)?;
                let known = self.catalog().key_by_hash(&hash).map(|key| key.id);
                known.ok_or_else(|| {
                    Status::not_found("no key of this cluster has that secret: check the context")
                })?
            }
            (false, false) => {
                return Err(Status::invalid_argument("give only one of id and sha256"));
            }
        };
        if request.keep_last_admin && caller.actor != super::access::BOOTSTRAP {
            let now = pontoon_net::clock::unix_seconds();
            let catalog = self.catalog();
            let admins = catalog
                .keys()
                .filter(|key| key.kind == KeyKind::Admin(Role::Admin) && key.is_valid(now));
            if admins.map(|key| key.id).eq([id]) {
                return Err(Status::failed_precondition(
                    "this is the last admin key, and without it only root on a node can administer the cluster: create another with \
                     `pontoon key create --kind admin`, or add --force",
                ));
            }
        }
        let mut written = Written::default();
        if !request.dry_run {
            let abort_at = (!request.keep_calls).then(clock::unix_ms);
            let command = atomic(Command::revocation(id, abort_at, &caller.actor));
            written = self.write(&caller, command, &id.to_string()).await?;
        }
        let catalog = self.catalog();
        let key = catalog.key(id).ok_or_else(|| unknown("key", &request.id))?;
        Ok(written.with(view::key(&catalog, key)))
    }
}

/// A new key with the settings of a request or a catalog file, and the defaults for those that it omits.
pub(super) fn resolve(patch: &pb::CreateKeyRequest, key: Key) -> Key {
    let user_header = patch.user_header.to_ascii_lowercase();
    Key {
        subject: patch.subject.clone(),
        expires_unix: Some(patch.expires_unix).filter(|time| *time != 0),
        one_session: patch.one_session,
        may_mint: patch.may_mint,
        allow: patch.allow.clone(),
        no_manage: matches!(key.kind, KeyKind::Client { .. }) && patch.no_manage != Some(false),
        public: patch.public,
        user_header: (!user_header.is_empty()).then(|| user_header.into()),
        ..key
    }
}

/// Rejects a subject that workers could not distinguish from another one.
pub(super) fn check_subject(subject: &str) -> Result<(), Status> {
    let rejected = || Status::invalid_argument(format!("subject {SUBJECT_RULE}"));
    is_unambiguous_subject(subject)
        .then_some(())
        .ok_or_else(rejected)
}

fn key_kind(request: &pb::CreateKeyRequest) -> Result<(KeyClass, KeyKind), Status> {
    let admin = |role| Ok((KeyClass::Admin, KeyKind::Admin(role)));
    let needless = |wrong: bool, text: &str| {
        if wrong {
            Err(Status::invalid_argument(text))
        } else {
            Ok(())
        }
    };
    if request.kind != "client" {
        needless(
            !request.function_ids.is_empty(),
            "only client keys can be limited to functions: omit function_ids",
        )?;
        needless(
            request.may_mint,
            "only client keys mint session tokens: omit may_mint",
        )?;
        needless(
            request.no_manage(),
            "only client keys call model servers: omit no_manage",
        )?;
        needless(
            !request.allow.is_empty(),
            "only client keys can be limited to methods and paths: omit allow",
        )?;
    }
    pontoon_raft::catalog::validate_rules(&request.allow).map_err(Status::invalid_argument)?;
    if request.kind != "worker" {
        needless(
            !request.version_id.is_empty(),
            "only worker keys have a version: omit version_id",
        )?;
    }
    if !matches!(request.kind.as_str(), "client" | "worker") {
        needless(
            !request.tenant_id.is_empty(),
            "only client and worker keys belong to a tenant, others are for the whole cluster: omit tenant_id",
        )?;
    }
    match request.kind.as_str() {
        "client" => {
            let functions = request.function_ids.iter();
            let functions: Result<Vec<FunctionId>, Status> =
                functions.map(|id| parse("function_ids", id)).collect();
            let kind = KeyKind::Client {
                tenant: parse("tenant_id", &request.tenant_id)?,
                functions: functions?,
            };
            Ok((KeyClass::Client, kind))
        }
        "worker" => {
            let kind = KeyKind::Worker {
                tenant: parse("tenant_id", &request.tenant_id)?,
                version: parse("version_id", &request.version_id)?,
            };
            Ok((KeyClass::Worker, kind))
        }
        "viewer" => admin(Role::Viewer),
        "operator" => admin(Role::Operator),
        "admin" => admin(Role::Admin),
        _ => Err(Status::invalid_argument(
            "kind must be client, worker, viewer, operator or admin",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_key_requests_name_the_wrong_field() {
        for (kind, missing) in [
            ("client", "tenant_id"),
            ("worker", "tenant_id"),
            ("x", "kind"),
        ] {
            let request = pb::CreateKeyRequest {
                kind: kind.into(),
                ..pb::CreateKeyRequest::default()
            };
            let status = key_kind(&request).unwrap_err();
            assert!(status.message().contains(missing), "{status}");
        }
        let surplus = pb::CreateKeyRequest {
            kind: "admin".into(),
            version_id: "x".into(),
            ..pb::CreateKeyRequest::default()
        };
        assert!(key_kind(&surplus).is_err());
    }
}
