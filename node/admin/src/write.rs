//! The admin API's write path: proposes commands to the catalog, and waits until the nodes have applied them. Also has the
//! requests that create tenants, functions and keys, and revoke keys.

use super::access::Caller;
use crate::public_routes;
use pontoon_raft::catalog::KeyHash;
use pontoon_raft::catalog::public_hash;

use super::read::{parse, parse_or_none};
use super::{Context, GROUP_WAIT, view};

use pontoon_net::{clock, random};
use pontoon_proto::LAGGARDS;
use pontoon_proto::admin as pb;
use pontoon_proto::backoff::Backoff;

use pontoon_auth::{SUBJECT_RULE, is_unambiguous_subject};
use pontoon_proto::id::{FunctionId, KeyId, NodeId, TenantId};
use pontoon_proto::key::{self, KeyClass};
use pontoon_raft::catalog::command::{Command, Function, KeyKind, Origin, Reply, Role, Tenant};
use pontoon_raft::catalog::{Catalog, KeySpec};
use pontoon_raft::group::ProposeError;
use pontoon_raft::machine::Machine as _;

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tonic::{Response, Status};

/// How long a committed write waits for the nodes that have not applied it.
const SPREAD_WAIT: Duration = Duration::from_secs(2);

impl Context {
    pub(super) async fn create_tenant(
        &self,
        caller: Caller,
        request: pb::CreateTenantRequest,
    ) -> Result<Response<pb::Tenant>, Status> {
        let tenant = Tenant {
            id: parse_or_none("id", &request.id)?
                .unwrap_or_else(|| TenantId::from_random(random::bytes())),
            name: request.name,
            actor: caller.actor.clone(),
        };
        let answer = self.show_tenant(&self.catalog(), &tenant);
        let written = self
            .write(&caller, Command::CreateTenant(tenant), &answer.id)
            .await?;
        Ok(written.with(answer))
    }

    pub(super) async fn create_function(
        &self,
        caller: Caller,
        request: pb::CreateFunctionRequest,
    ) -> Result<Response<pb::Function>, Status> {
        let function = Function {
            id: parse_or_none("id", &request.id)?
                .unwrap_or_else(|| FunctionId::from_random(random::bytes())),
            tenant: parse("tenant_id", &request.tenant_id)?,
            name: request.name,
            actor: caller.actor.clone(),
        };
        let command = Command::CreateFunction(function.clone());
        let written = self
            .write(&caller, command, &function.id.to_string())
            .await?;
        Ok(written.with(view::function(&self.catalog(), &function)))
    }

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
        let spec = KeySpec {
            subject: request.subject,
            expires_unix: (request.expires_unix != 0).then_some(request.expires_unix),
            one_session: request.one_session,
            may_mint: request.may_mint,
            allow: request.allow,
            no_manage: request.no_manage || request.public,
            public: request.public,
            user_header: request.user_header.to_ascii_lowercase(),
            ..KeySpec::new(id, kind, hash)
        };
        public_routes::check_stateless(&self.catalog(), &spec)
            .map_err(Status::failed_precondition)?;
        let written = self
            .create(&caller, spec.commands(&caller.actor), &spec.id.to_string())
            .await?;
        let catalog = self.catalog();
        let view = match catalog.key(spec.id) {
            Some(key) => view::key(&catalog, key),
            None => view::key_spec(&catalog, spec, &caller.actor),
        };
        let public = catalog
            .key(id)
            .filter(|_| request.public)
            .and_then(|key| Some((key.only_function()?, key)));
        let routes = public.into_iter().flat_map(|(function, key)| {
            public_routes::of_key(&catalog, self.link_base.as_ref(), function, key)
        });
        Ok(written.with(pb::CreateKeyReply {
            key: Some(view),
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
            let command = atomic(self.catalog().revocation(id, abort_at, &caller.actor));
            written = self.write(&caller, command, &id.to_string()).await?;
        }
        let catalog = self.catalog();
        let key = catalog.key(id).ok_or_else(|| unknown("key", &request.id))?;
        Ok(written.with(view::key(&catalog, key)))
    }

    /// Creates a record with its settings.
    pub(super) async fn create(
        &self,
        caller: &Caller,
        commands: Vec<(&str, Command)>,
        id: &str,
    ) -> Result<Written, Status> {
        let commands = commands.into_iter().map(|(_, command)| command);
        self.write(caller, atomic(commands.collect()), id).await
    }

    /// Writes a command, or for a dry run only checks it.
    pub(super) async fn write_or_check(
        &self,
        caller: &Caller,
        command: Command,
        target: &str,
        dry_run: bool,
    ) -> Result<Written, Status> {
        if dry_run {
            self.check_command(command)?;
            return Ok(Written::default());
        }
        self.write(caller, command, target).await
    }

    /// Proposes a command to the catalog, and waits until all responsive nodes have applied it. `target` is the id or name of
    /// the request's target, for the audit trail.
    pub(super) async fn write(
        &self,
        caller: &Caller,
        command: Command,
        target: &str,
    ) -> Result<Written, Status> {
        let index = self.propose(caller, command, target).await?;
        Ok(self.spread(caller, index).await)
    }

    /// Proposes a command to the catalog without waiting for replicas to apply it. Returns the index of its log entry.
    pub(super) async fn propose(
        &self,
        caller: &Caller,
        command: Command,
        target: &str,
    ) -> Result<u64, Status> {
        let group = self.cluster.catalog();
        group.state().check_format(&command).or_else(into_status)?;
        let origin = Origin {
            unix_ms: self.next_write_time(),
            ..caller.origin(target)
        };
        let command = group.state().with_origin(command, origin.clone());
        let proposed = group.propose(command, GROUP_WAIT).await.map_err(|error| match error {
            ProposeError::Unavailable => Status::unavailable(format!(
                "this node can't reach a leader of the catalog, and nothing was written: {}",
                self.advice()
            )),
            ProposeError::Unknown => Status::unavailable(format!(
                "the catalog request timed out, so the change may or may not have been applied to \
                 {target:?}: check the list before you retry"
            )),
        })?;
        let Err(rejection) = into_status(proposed.reply) else {
            return Ok(proposed.index);
        };
        // A command whose reply was lost is sent again. Its first copy may be why the second fails, as with a deletion.
        let catalog = group.applied_at_least(proposed.index, SPREAD_WAIT).await;
        let first = catalog.ok().and_then(|catalog| entry_of(&catalog, &origin));
        first.ok_or(rejection)
    }

    /// The time of a new write, in milliseconds since 1970. It identifies the write among those of this node.
    fn next_write_time(&self) -> u64 {
        let now = clock::unix_ms();
        let next = |previous| write_time(previous, now);
        next(self.last_write_ms.update(Relaxed, Relaxed, next))
    }

    /// Waits until all responsive nodes have applied a committed entry, and logs its audit entries at this node.
    pub(super) async fn spread(&self, caller: &Caller, index: u64) -> Written {
        // The entry is committed, so a lagging replica is not an error.
        let group = self.cluster.catalog();
        let (own, others) = tokio::join!(
            group.applied_at_least(index, SPREAD_WAIT),
            self.laggards(index)
        );
        // Read after the wait, because the entry itself may have removed one of these nodes.
        let current = self.catalog();
        let mut laggards: Vec<String> = others
            .into_iter()
            .filter(|node| !view::is_removed(&current, *node))
            .map(|node| view::node_name(&current, node))
            .collect();
        match own {
            Ok(catalog) => log_audit(&catalog, index, &caller.actor),
            Err(_) => laggards.push(self.peers.me().name.clone()),
        }
        Written { laggards }
    }

    /// Checks a command against this node's replica of the catalog, and writes nothing. Returns the state that it would lead to.
    pub(super) fn check_command(&self, command: Command) -> Result<Catalog, Status> {
        let mut catalog = Catalog::clone(&self.catalog());
        let now = catalog.clock();
        let mut effects = Vec::new();
        into_status(catalog.apply(0, now, command, &mut effects))?;
        Ok(catalog)
    }

    /// The nodes that have not applied the catalog's log up to `index` by the deadline. A node that does not respond is not
    /// retried.
    async fn laggards(&self, index: u64) -> Vec<NodeId> {
        let deadline = clock::now() + SPREAD_WAIT;
        let has_applied = |node| async move {
            let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));
            while let Ok(applied) = self.peers.catalog_applied(node, SPREAD_WAIT).await {
                if applied >= index {
                    return true;
                }
                if clock::now() >= deadline {
                    break;
                }
                tokio::time::sleep(backoff.next_delay()).await;
            }
            false
        };
        let nodes = self.peers.ask_all(has_applied).await.into_iter();
        nodes
            .filter(|(_, has_applied)| !has_applied)
            .map(|(node, _)| node)
            .collect()
    }
}

/// One command that applies all of these, or none.
pub(super) fn atomic(commands: Vec<Command>) -> Command {
    match <[Command; 1]>::try_from(commands) {
        Ok([only]) => only,
        Err(several) => Command::All(several),
    }
}

/// The current time, or just after the previous write if that was no earlier. A clock that has been set back is believed.
fn write_time(previous_ms: u64, now_ms: u64) -> u64 {
    const AHEAD_MAX_MS: u64 = 10_000;
    if (now_ms..now_ms + AHEAD_MAX_MS).contains(&previous_ms) {
        previous_ms + 1
    } else {
        now_ms
    }
}

/// The index of the log entry in which a command of this origin has changed the catalog.
fn entry_of(catalog: &Catalog, origin: &Origin) -> Option<u64> {
    let mut trail = catalog.audit_with_origins().rev();
    trail.find_map(|(audit, of)| (of == Some(origin)).then_some(audit.index))
}

/// Logs what an actor has changed with one log entry.
fn log_audit(catalog: &Catalog, index: u64, actor: &str) {
    let trail = catalog.audit_with_origins().rev();
    let newest = trail.take_while(|(audit, _)| audit.index >= index);
    for (audit, origin) in newest.filter(|(audit, _)| audit.index == index && audit.actor == actor)
    {
        let origin = origin.cloned().unwrap_or_default();
        tracing::info!(
            index,
            actor,
            subject = origin.subject,
            role = origin.role.map(Role::name),
            from = origin.address,
            action = origin.action,
            target = origin.target,
            "audit: {}",
            audit.what
        );
    }
}

/// Converts a reply of the catalog to a gRPC status.
fn into_status(reply: Reply) -> Result<(), Status> {
    match reply {
        Reply::Done => Ok(()),
        Reply::Conflict(text) => Err(Status::already_exists(text)),
        Reply::NotFound(text) => Err(Status::not_found(text)),
        Reply::Invalid(text) => Err(Status::invalid_argument(text)),
        Reply::Refused(text) | Reply::Removed(text) => Err(Status::failed_precondition(text)),
        Reply::Stale | Reply::Admitted { .. } => {
            Err(Status::internal("unexpected response from the catalog"))
        }
    }
}

/// A committed write, and the nodes that have not applied it yet.
#[derive(Default)]
pub(super) struct Written {
    laggards: Vec<String>,
}

impl Written {
    /// Builds the response, with the lagging nodes' names in its metadata.
    pub(super) fn with<T>(self, answer: T) -> Response<T> {
        let mut response = Response::new(answer);
        // Node names are DNS labels.
        if let Ok(names) = self.laggards.join(",").parse()
            && !self.laggards.is_empty()
        {
            response.metadata_mut().insert(LAGGARDS, names);
        }
        response
    }
}

pub(super) fn unknown(what: &str, id: &str) -> Status {
    Status::not_found(format!(
        "there is no {what} {id}: see `pontoon {what} list`"
    ))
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
            request.no_manage,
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
    fn write_times_are_unique_and_follow_a_corrected_clock() {
        assert_eq!(write_time(999, 1_000), 1_000);
        assert_eq!(write_time(1_000, 1_000), 1_001);
        assert_eq!(write_time(1_001, 1_000), 1_002);
        assert_eq!(write_time(86_400_000, 1_000), 1_000);
    }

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
