//! The admin API's write path: proposes commands to the catalog, and waits until the nodes have applied them. Also has the
//! requests that create tenants and functions.

use super::access::Caller;
use super::read::parse_or_none;
use super::{Context, GROUP_WAIT, view};
use pontoon_net::{clock, random};
use pontoon_proto::LAGGARDS;
use pontoon_proto::admin as pb;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::{FunctionId, NodeId, TenantId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, Function, Origin, Reply, Role, Tenant};
use pontoon_raft::group::ProposeError;
use std::sync::Arc;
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
            tenant: self.tenant_id("tenant_id", &request.tenant_id)?,
            name: request.name,
            actor: caller.actor.clone(),
        };
        let command = Command::CreateFunction(function.clone());
        let written = self
            .write(&caller, command, &function.id.to_string())
            .await?;
        Ok(written.with(view::function(&self.catalog(), &function)))
    }

    /// The catalog by a linearizable read.
    pub(super) async fn current_catalog(&self) -> Result<Arc<Catalog>, Status> {
        let catalog = self.cluster.catalog().read(GROUP_WAIT).await;
        catalog.map_err(|_| {
            Status::unavailable(format!(
                "this node can't reach a leader of the catalog, and nothing was written: {}",
                self.advice()
            ))
        })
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
        let command = group.state().for_log(command).map_err(rejection)?;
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
        into_status(catalog.try_command(0, command))?;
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

fn into_status(reply: Reply) -> Result<(), Status> {
    if reply == Reply::Done {
        Ok(())
    } else {
        Err(rejection(reply))
    }
}

/// The gRPC status of a command that the catalog has rejected.
fn rejection(reply: Reply) -> Status {
    match reply {
        Reply::Conflict(text) => Status::already_exists(text),
        Reply::NotFound(text) => Status::not_found(text),
        Reply::Invalid(text) => Status::invalid_argument(text),
        Reply::Refused(text) | Reply::Removed(text) => Status::failed_precondition(text),
        Reply::Done | Reply::Stale | Reply::Admitted { .. } => {
            Status::internal("unexpected response from the catalog")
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
}
