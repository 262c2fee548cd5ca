//! Records an attached worker: in its directory by proposals, and for a stateless one also in this node's own table.

use super::{Control, StreamEnd};
use crate::port::hello::{Rejection, attach_result, lost, stale_sessions, unavailable};
use crate::port::sidecars::end_session;
use crate::port::{heartbeat, propose, rollback, takeover};
use crate::timeouts;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use pontoon_net::clock;
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::worker::refused::Reason;
use pontoon_proto::worker::{NodeMessage, Succession};
use pontoon_raft::directory::Attach;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::attached::AttachedWorker;
use pontoon_raft::directory::command::{Command, DrainReason, SidecarInfo, Terms};
use pontoon_raft::directory::worker::Attachment;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The minimum time between updates of a worker's measurements in the directory, unless its round trip has doubled.
const UPDATE_INTERVAL: Duration = Duration::from_secs(10);

/// How long the welcome of a stateless worker waits for its commit. A ready sidecar is then usually known at all nodes.
const COMMIT_WAIT: Duration = Duration::from_secs(1);

/// The number of stale sessions that a sidecar is asked to release concurrently: a quarter of its queue.
const RELEASES_MAX: usize = 64;

impl<'a> Control<'a> {
    /// Decides whether the sidecar is welcome. A worker with sessions needs the directory's reply, and so does a takeover. Other
    /// workers are accepted by the replica, and recorded later (C-ANY-13).
    pub(in crate::port) async fn admit(&mut self) -> Result<(), Rejection> {
        if !self.hello.grant.stateless {
            return self.propose_attach().await;
        }
        let directories = &*self.port.directories;
        let is_takeover = self.hello.succession == Succession::TakingOver;
        let wait = if is_takeover {
            timeouts::STATELESS_TAKEOVER
        } else {
            COMMIT_WAIT * u32::from(directories.has_quorum(self.hello.region))
        };
        let reply = timeout(wait, self.propose_attach()).await;
        self.is_unconfirmed = matches!(
            reply,
            Err(_)
                | Ok(Err(Rejection {
                    reason: Reason::Unavailable,
                    ..
                }))
        );
        if !self.is_unconfirmed {
            reply.unwrap_or(Ok(()))?;
        } else if self
            .replica()
            .is_some_and(|replica| replica.worker_lost(self.hello.worker))
        {
            return Err(lost(self.hello.grant.version));
        } else if is_takeover {
            return Err(takeover::unconfirmed(directories, &self.hello));
        }
        self.is_published = true;
        self.publish();
        Ok(())
    }

    /// Updates an admitted stateless worker in this node's table.
    pub(super) fn publish(&self) {
        if !self.is_published {
            return;
        }
        let directories = &self.port.directories;
        let hello = &self.hello;
        let worker = AttachedWorker {
            region: hello.region,
            name: hello.name.as_str().into(),
            function: hello.grant.function,
            version: hello.grant.version,
            slots: hello.slots,
            stream: Attachment {
                at: self.port.at(),
                stream: self.registration.number,
                open: true,
            },
            key: hello.grant.key,
            key_valid: directories
                .is_key_valid(hello.grant.key)
                .unwrap_or(hello.grant.key_valid),
            instance: hello.stream.instance,
            grace_ms: self.grace().as_millis() as u64,
            host: hello.host.clone(),
            server: hello.server.clone(),
            spare_after_ms: hello.spare_after_ms,
            drains: self.drains.clone(),
        };
        directories.attached().set(hello.worker, worker);
    }

    /// Closes the worker's entry in that table. The entry keeps the grace period of a worker that the directory lacks.
    pub(super) fn unpublish(&self) {
        use StreamEnd::{Rejected, SidecarStopped, WorkerDead};
        if !self.is_published {
            return;
        }
        let worker = self.hello.worker;
        let is_recorded = self
            .replica()
            .is_some_and(|replica| replica.worker(worker).is_some());
        let may_return = !matches!(self.end, Some(WorkerDead | SidecarStopped | Rejected));
        let grace = (may_return && !is_recorded).then(|| self.grace());
        self.port.directories.attached().close(worker, grace);
    }

    /// Proposes the attach of a running stream. The directory may have ended sessions meanwhile, and the sidecar releases those
    /// before it can get a new one (K-END-1).
    pub(super) fn attach_again(&mut self) -> BoxFuture<'a, Result<(), Rejection>> {
        let port = self.port;
        let hello = self.hello.clone();
        let attach = self.propose_attach();
        Box::pin(async move {
            if port.sidecars.is_provisional(hello.worker) {
                rollback::check(&*port.directories, &hello).await?;
            }
            let generation = port.directories.generation(hello.region);
            let stale = stale_sessions(&*port.directories, &hello).await?;
            let worker = hello.worker;
            let held = &hello.held;
            let release = move |id| {
                let reason = port
                    .directories
                    .replica(hello.region)
                    .and_then(|replica| replica.ended(id));
                let message = Some(end_session(id, held[&id].1, reason, generation));
                port.sidecars
                    .pass(worker, NodeMessage { message }, Some(timeouts::HELLO))
            };
            let releases = Vec::from_iter(stale.into_iter().map(release));
            let outcomes = stream::iter(releases).buffer_unordered(RELEASES_MAX);
            if !outcomes
                .all(|outcome| std::future::ready(outcome == Outcome::Passed))
                .await
            {
                return Err(unavailable("timed out waiting for sessions to be released"));
            }
            attach.await
        })
    }

    /// Proposes the attach under the node's current boot epoch.
    fn propose_attach(&mut self) -> BoxFuture<'a, Result<(), Rejection>> {
        let at = self.port.at();
        let directories = &*self.port.directories;
        self.attached = Some(at);
        let hello = &self.hello;
        let grant = hello.grant;
        let attach = Attach {
            worker: hello.worker,
            name: hello.name.clone(),
            function: grant.function,
            version: grant.version,
            slots: hello.slots,
            at,
            stream: self.registration.number,
            key: Some(grant.key),
            is_key_invalid: !directories
                .is_key_valid(grant.key)
                .unwrap_or(grant.key_valid),
            is_unhealthy: self.drains.get(&DrainReason::Health) == Some(&true),
            sidecar: Some(SidecarInfo {
                instance: self.hello.stream.instance,
                process: self.hello.process,
                takes_over: self.hello.succession == Succession::TakingOver,
                grace_ms: self.grace().as_millis() as u64,
                round_trip_us: self.heartbeat.round_trip().as_micros() as u64,
            }),
            host: Some(hello.host.clone().into()),
            exclusive: !grant.stateless,
            spare_after_ms: hello.spare_after_ms,
            terms: self.terms(),
            saver: hello.saver,
            is_drained: hello.is_drained,
            per_user: directories
                .per_user(grant.version)
                .filter(|_| !grant.stateless),
        };
        let command = attach.into_command(directories.has_whole_records());
        let reply = directories.propose(hello.region, command, timeouts::SIDECAR_GROUP);
        Box::pin(async move { attach_result(reply.await, grant.version) })
    }

    /// The terms of a worker with sessions.
    fn terms(&self) -> Option<Terms> {
        let directories = &self.port.directories;
        let grant = self.hello.grant;
        (!grant.stateless).then(|| Terms {
            protect_ms: directories.protect(grant.version).as_millis() as u64,
            recycling: self.hello.recycling,
        })
    }

    /// Whether the replica shows this attach. If not, the replica lags or the attach is lost. Proposing it again is right in both
    /// cases, and reveals whether the worker is lost.
    pub(super) fn is_in_replica(&self) -> bool {
        let replica = self.replica();
        let known = replica.as_ref().and_then(|r| r.worker(self.hello.worker));
        let is_this =
            |a: &Attachment| Some(a.at) == self.attached && a.stream == self.registration.number;
        // Another attach records changed terms.
        let has_terms = |r: &Arc<Directory>| {
            self.terms()
                .is_none_or(|terms| r.terms(self.hello.worker) == Some(terms))
        };
        known.is_some_and(|worker| worker.attachments.iter().any(|a| a.open && is_this(a)))
            && replica.as_ref().is_some_and(has_terms)
    }

    /// Proposes the version's number of slots if the worker has another. Only the first of the worker's nodes does.
    pub(super) fn sync_slots(&mut self) {
        self.hello.refresh_slots(&*self.port.directories);
        let slots = self
            .hello
            .slots
            .saturating_sub(self.saves.blocked_slots())
            .max(1);
        let (worker, Some(replica)) = (self.hello.worker, self.replica()) else {
            return;
        };
        if let Some(known) = replica.worker(worker)
            && known.slots != slots
            && replica.contact(worker).is_some()
            && replica.attached(known).next() == self.attached
        {
            propose::once(
                &self.port.directories,
                self.hello.region,
                Command::ResizeWorker { worker, slots },
            );
        }
    }

    /// Proposes the address of the worker's server if the replica has another. Only the first of the worker's nodes does.
    pub(super) fn sync_server(&self) {
        let worker = self.hello.worker;
        if let Some(address) = &self.hello.server
            && let Some(replica) = self.replica()
            && let Some(known) = replica.worker(worker)
            && known.server.as_deref() != Some(address)
            && replica.attached(known).next() == self.attached
        {
            let command = Command::SetServer {
                worker,
                address: address.clone(),
            };
            propose::once(&self.port.directories, self.hello.region, command);
        }
    }

    /// Proposes the grace period and the measurements if the replica differs. Only the first of the worker's nodes does.
    pub(super) fn sync_contact(&mut self) {
        let worker = self.hello.worker;
        let Some(replica) = self.replica() else {
            return;
        };
        let first = replica
            .worker(worker)
            .and_then(|known| replica.attached(known).next());
        let Some(contact) = replica.contact(worker).filter(|_| first == self.attached) else {
            return;
        };
        let recorded = Duration::from_micros(contact.round_trip_us);
        let measured = self.heartbeat.round_trip();
        let is_due = self
            .updated
            .is_none_or(|at| at.elapsed() >= UPDATE_INTERVAL);
        let grace_ms = self.grace().as_millis() as u64;
        if contact.grace_ms != grace_ms
            || (heartbeat::has_changed(recorded, measured) && (is_due || measured > 2 * recorded))
            || (contact.resumed_tunnels < self.resumed_tunnels && is_due)
        {
            self.updated = Some(clock::now());
            let command = Command::UpdateWorker {
                worker,
                grace_ms,
                round_trip_us: measured.as_micros() as u64,
                resumed_tunnels: self.resumed_tunnels.max(contact.resumed_tunnels),
            };
            propose::once(&self.port.directories, self.hello.region, command);
        }
    }
}
