//! Authenticates and authorizes admin requests, by an admin key in the catalog, the bootstrap token in the node's
//! configuration, or the user of a process on the node's socket.

use super::{Context, GROUP_WAIT, socket};
use pontoon_net::{clock, tls};
use pontoon_proto::key::{self, KeyClass, MalformedKey};
use pontoon_raft::catalog::command::{Key, KeyKind, Origin, Role};
use std::any::type_name;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

/// The actor of the bootstrap token.
pub(super) const BOOTSTRAP: &str = "bootstrap";

/// An authenticated caller that has the role which its request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Caller {
    /// Its name in the audit trail.
    pub(super) actor: String,
    /// Its role, subject and address, for the audit trail.
    origin: Origin,
}

impl Caller {
    fn new(actor: String, role: Role, subject: &str) -> Caller {
        let origin = Origin {
            role: Some(role),
            subject: subject.to_owned(),
            ..Origin::default()
        };
        Caller { actor, origin }
    }

    /// The holder of a client key, which has no role.
    pub(super) fn of_client_key(key: &Key) -> Caller {
        Caller {
            actor: format!("key {}", key.id),
            origin: Origin::default(),
        }
    }

    /// The origin of a command that is proposed now, for this caller's request about `target`.
    pub(super) fn origin(&self, target: &str) -> Origin {
        Origin {
            unix_ms: clock::unix_ms(),
            target: target.to_owned(),
            ..self.origin.clone()
        }
    }
}

impl Context {
    /// Accepts a request if its token has at least the role `least`. One that needs more than a viewer's role also needs a format
    /// at which this build serves.
    pub(super) async fn admit<T>(
        &self,
        request: &Request<T>,
        least: Role,
    ) -> Result<Caller, Status> {
        let caller = self.admit_at_any_format(request, least).await?;
        if least > Role::Viewer {
            self.require_served_format().await?;
        }
        Ok(caller)
    }

    /// Checks only the role, for requests that read, or that help the format to rise. Logs those that need more than a viewer's role.
    pub(super) async fn admit_at_any_format<T>(
        &self,
        request: &Request<T>,
        least: Role,
    ) -> Result<Caller, Status> {
        let mut caller = self.identify(request, least).await?;
        let connection = request.extensions().get::<tls::Caller>();
        let from = connection.and_then(|caller| caller.address);
        caller.origin.address = from.map_or_else(String::new, |from| from.to_string());
        caller.origin.action = method::<T>().to_owned();
        if least > Role::Viewer {
            let Caller { actor, origin } = &caller;
            let what = &origin.action;
            let subject = &origin.subject;
            let from = from.map(tracing::field::display);
            tracing::info!(what, actor, subject, from, "an operator's request");
        }
        Ok(caller)
    }

    async fn identify<T>(&self, request: &Request<T>, least: Role) -> Result<Caller, Status> {
        if let Some(user) = socket::local_user(request) {
            let node = format!("node {}", self.peers.me().name);
            return Ok(Caller::new(
                node.clone(),
                Role::Admin,
                &format!("{node}, uid {}", user?),
            ));
        }
        self.authorize_token(bearer(request.metadata())?, least)
            .await
    }

    /// Accepts a token that has at least a viewer's role.
    pub(crate) async fn admit_viewer(&self, token: &str) -> Result<(), Status> {
        self.authorize_token(token, Role::Viewer).await.map(drop)
    }

    async fn authorize_token(&self, token: &str, least: Role) -> Result<Caller, Status> {
        let hash = key::hash(token);
        if self.bootstrap == Some(hash) {
            return Ok(Caller::new(BOOTSTRAP.into(), Role::Admin, ""));
        }
        match key::check(token) {
            Ok(KeyClass::Admin) => {}
            Ok(_) => {
                return Err(Status::permission_denied(
                    "this is a client or worker key: the admin API requires admin tokens (pnt_a_...)",
                ));
            }
            Err(MalformedKey::Prefix) => {
                return Err(Status::unauthenticated(
                    "this is not an admin token: admin keys begin with pnt_a_, and the bootstrap \
                     token is accepted only by nodes that have its hash in \
                     cluster.admin_token_sha256",
                ));
            }
            Err(garbage) => {
                return Err(Status::unauthenticated(format!(
                    "this is not an admin token: {garbage}"
                )));
            }
        }
        if let Some(why) = (self.stale)() {
            return Err(Status::unavailable(format!(
                "this node cannot check whether the token was revoked, because {why}. Use another node, or the token of cluster.admin_token_sha256"
            )));
        }
        if let Some(key) = self.cluster.catalog().state().key_by_hash(&hash) {
            let caller = authorize(key, least, clock::unix_seconds())?;
            self.key_uses.note(key.id);
            return Ok(caller);
        }
        // The key may have just been created, so repeat the lookup after a linearizable read.
        let catalog = self.cluster.catalog().read(GROUP_WAIT).await.map_err(|_| {
            Status::unavailable(
                "this node doesn't recognize the token, and can't reach a leader of the catalog \
                 to look it up: retry, or use another node",
            )
        })?;
        match catalog.key_by_hash(&hash) {
            Some(key) => authorize(key, least, clock::unix_seconds()),
            None => Err(Status::unauthenticated(
                "this admin token is not known to this cluster: it may belong to another one",
            )),
        }
    }
}

/// The RPC method's name, derived from the type of its request or of its streamed parts.
fn method<T>() -> &'static str {
    let name = type_name::<T>().trim_end_matches('>');
    let name = name.rsplit("::").next().unwrap_or_default();
    let end = ["Request", "Part"];
    end.iter()
        .find_map(|end| name.strip_suffix(end))
        .unwrap_or(name)
}

/// The token of `authorization: Bearer <token>`. The scheme is case-insensitive.
pub(super) fn bearer(metadata: &MetadataMap) -> Result<&str, Status> {
    let value = metadata.get("authorization").ok_or_else(|| {
        Status::unauthenticated("no admin token: send it as `authorization: Bearer <token>`")
    })?;
    value
        .to_str()
        .ok()
        .and_then(|text| text.split_once(' '))
        .filter(|(scheme, token)| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
        .map(|(_, token)| token.trim())
        .ok_or_else(|| {
            Status::unauthenticated("malformed authorization: send `authorization: Bearer <token>`")
        })
}

/// Checks that a known key is valid, and has at least the role `least`.
fn authorize(key: &Key, least: Role, now: u64) -> Result<Caller, Status> {
    if key.revoked {
        return Err(Status::unauthenticated(
            "this admin token was revoked: ask an administrator for another",
        ));
    }
    if key.has_expired(now) {
        return Err(Status::unauthenticated(
            "this admin token has expired: ask an administrator for another",
        ));
    }
    match key.kind {
        KeyKind::Admin(role) if role >= least => {
            Ok(Caller::new(format!("key {}", key.id), role, &key.subject))
        }
        KeyKind::Admin(role) => Err(Status::permission_denied(format!(
            "this needs the role {}; the token has the role {}",
            least.name(),
            role.name()
        ))),
        KeyKind::Client { .. } | KeyKind::Worker { .. } => Err(Status::permission_denied(
            "this is a client or worker key: the admin API requires admin tokens (pnt_a_...)",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::KeyId;
    use tonic::Code;

    fn key(kind: KeyKind) -> Key {
        Key::new(KeyId::from_random([3; 16]), kind, [0; 32], String::new())
    }

    #[test]
    fn a_method_is_named_by_its_request() {
        use pontoon_proto::admin as pb;
        assert_eq!(method::<pb::CreateTenantRequest>(), "CreateTenant");
        let import = method::<tonic::Streaming<pb::ImportCatalogPart>>();
        assert_eq!(import, "ImportCatalog");
    }

    #[test]
    fn each_role_includes_the_ones_before_it() {
        let roles = [Role::Viewer, Role::Operator, Role::Admin];
        for has in roles {
            for least in roles {
                let result = authorize(&key(KeyKind::Admin(has)), least, 0);
                assert_eq!(result.is_ok(), has >= least, "{has:?} for {least:?}");
                if let Err(status) = result {
                    assert_eq!(status.code(), Code::PermissionDenied);
                    assert!(status.message().contains(least.name()), "{status}");
                }
            }
        }
    }

    #[test]
    fn revoked_and_expired_keys_are_rejected() {
        let mut revoked = key(KeyKind::Admin(Role::Admin));
        revoked.revoked = true;
        let mut expired = key(KeyKind::Admin(Role::Admin));
        expired.expires_unix = Some(100);
        assert!(authorize(&expired, Role::Viewer, 99).is_ok());
        for (key, now) in [(&revoked, 0), (&expired, 100), (&expired, 101)] {
            let status = authorize(key, Role::Viewer, now).unwrap_err();
            assert_eq!(status.code(), Code::Unauthenticated);
        }
    }

    #[test]
    fn bearer_scheme_is_case_insensitive_and_errors_show_the_syntax() {
        let mut metadata = MetadataMap::new();
        assert!(bearer(&metadata).unwrap_err().message().contains("Bearer"));
        for good in ["Bearer t", "bearer t", "BEARER  t"] {
            metadata.insert("authorization", good.parse().unwrap());
            assert_eq!(bearer(&metadata).unwrap(), "t");
        }
        for wrong in ["Bearer", "Bearer ", "Basic t", "t"] {
            metadata.insert("authorization", wrong.parse().unwrap());
            let status = bearer(&metadata).unwrap_err();
            assert_eq!(status.code(), Code::Unauthenticated, "{wrong}");
            assert!(status.message().contains("Bearer <token>"));
        }
    }
}
