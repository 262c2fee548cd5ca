//! Keeps a retired process's client connection in its sessions, as the task that serves a local connection does.

use super::{Active, Connection, Handle};
use crate::call::{Context, Phase, SessionHold, user};
use crate::telemetry::close::CloseReason;
use futures::future::join_all;
use pontoon_net::channel::Outbox;
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_proto::reload::{self as pb, Presence, order::Order};
use pontoon_scheduler::{CallRequest, Eligible, SessionHandle as _, Sessions, WaitLimits};
use pontoon_tunnel::{CallKind, timeouts};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

/// How often the status of a connection is checked: while its client waits for a resume, while it is in use, and otherwise.
const RESUMING_CHECK: Duration = Duration::from_millis(50);
const BUSY_CHECK: Duration = Duration::from_secs(1);
const IDLE_CHECK: Duration = Duration::from_secs(60);

/// The delay before a directory that has not responded is asked again.
const REJOIN_DELAY: Duration = Duration::from_millis(200);

/// A client connection of a retired process. Dropping it leaves its sessions, as if it had broken.
pub(super) struct Adopted {
    pub(super) connection: Arc<Connection>,
    presence: watch::Sender<pb::PresenceChange>,
    /// Its memberships, until it has joined them.
    joining: watch::Receiver<Vec<pb::Membership>>,
}

pub(super) fn adopt(
    active: &Active,
    snapshot: &pb::Connection,
    orders: Outbox<pb::Order>,
) -> Option<Adopted> {
    let cx = Arc::clone(&active.cx);
    let registry = Arc::clone(&active.registry);
    let connection = Connection::restore(
        snapshot,
        cx.counters.new_connections.enter(),
        &cx.strict_pins,
    )?;
    registry
        .connections
        .lock()
        .adopted
        .insert(connection.number, Arc::clone(&connection));
    let presence = watch::Sender::new(pb::PresenceChange {
        connection: connection.number,
        presence: snapshot.presence,
        number: snapshot.presence_number,
    });
    let (memberships, joining) = watch::channel(snapshot.memberships.clone());
    let adopted = Adopted {
        connection: Arc::clone(&connection),
        presence: presence.clone(),
        joining,
    };
    let counted = cx.counters.connections.enter();
    tasks::spawn(Kind::Worker, "adopted connection", async move {
        let serve = async {
            let all = memberships.borrow().clone();
            let joined = join_all(
                all.iter()
                    .map(|membership| rejoin(&cx, &connection, membership)),
            )
            .await;
            // A placeholder may have joined first, and it knows less about the session.
            for (hold, request) in joined.into_iter().flatten() {
                hold.replace_request(request);
            }
            memberships.send_replace(Vec::new());
            follow(&cx, &connection, presence.subscribe(), &orders).await;
        };
        tokio::select! {
            biased;
            () = memberships.closed() => {}
            () = serve => {}
        }
        // After this process's own retirement, it still forwards the connection's requests.
        if !cx.in_flight.has_reached(Phase::Retired) {
            registry
                .connections
                .lock()
                .adopted
                .remove(&connection.number);
        }
        drop(counted);
    });
    Some(adopted)
}

impl Adopted {
    pub(super) fn set_presence(&self, change: pb::PresenceChange) {
        self.presence.send_replace(change);
    }

    pub(super) fn close(self, active: &Active, closed: &pb::Closed) {
        let reason = CloseReason::ALL
            .into_iter()
            .find(|reason| reason.label() == closed.reason)
            .unwrap_or(CloseReason::Broken);
        active.cx.counters.closed(reason);
        if closed.is_orderly {
            self.connection.close(reason);
        }
        if reason == CloseReason::Rebalanced {
            self.connection.linger(active.draining.clone());
        }
    }

    pub(super) fn snapshot(&self) -> pb::Connection {
        let presence = *self.presence.borrow();
        let mut snapshot = pb::Connection {
            presence: presence.presence,
            presence_number: presence.number,
            ..self.connection.snapshot()
        };
        let joining = self.joining.borrow();
        if !joining.is_empty() {
            snapshot.memberships.clone_from(&joining);
        }
        snapshot
    }
}

/// Sweeps the connection, applies its client's presence, and reports each change of its status. Never returns.
async fn follow(
    cx: &Arc<Context<Sessions>>,
    connection: &Arc<Connection>,
    mut presence: watch::Receiver<pb::PresenceChange>,
    orders: &Outbox<pb::Order>,
) {
    let mut reported = None;
    let mut was_silent = false;
    let mut holds = Vec::new();
    loop {
        let change = *presence.borrow_and_update();
        let is_silent = change.presence() != Presence::Present;
        if is_silent {
            connection.suspend(cx);
        } else if was_silent {
            connection.wake();
        }
        was_silent = is_silent;
        connection.hold_tunnels(cx, change.presence() == Presence::Gone, &mut holds);
        let now = clock::now();
        let sweep_at = connection.sweep(now, now + IDLE_CHECK);
        let status = connection.status(cx, change.number);
        if reported.replace(status) != Some(status) {
            orders.send(Order::Status(status));
        }
        let interval = match status {
            pb::ConnectionStatus { resumed: None, .. } if !is_silent => RESUMING_CHECK,
            _ if status.is_pinned
                || status.is_kept
                || status.has_session
                || connection.idle().0 > 0 =>
            {
                BUSY_CHECK
            }
            _ => IDLE_CHECK,
        };
        tokio::select! {
            _ = presence.changed() => {}
            () = connection.sweep_soon.notified() => {}
            () = sleep_until(sweep_at.min(now + interval)) => {}
        }
    }
}

/// Joins a session that the connection was in, however long its directory takes. `None` if the session has ended.
pub(super) async fn rejoin(
    cx: &Context<Sessions>,
    connection: &Arc<Connection>,
    membership: &pb::Membership,
) -> Option<(SessionHold<Handle>, CallRequest)> {
    let id = RequestId::from_slice(&membership.session)?;
    let version = VersionId::from_slice(&membership.version)?;
    loop {
        let joined = async {
            let version = cx
                .in_catalog(|catalog| {
                    catalog
                        .version(version)
                        .cloned()
                        .ok_or(Fault::FunctionNotFound)
                })
                .await;
            // A version that was deleted may still have sessions.
            if matches!(version, Err(Fault::DirectoryUnavailable)) {
                return Err(Fault::DirectoryUnavailable);
            }
            let request = request(connection, membership, version.into_iter().collect())
                .ok_or(Fault::SessionNotFound)?;
            Ok((Arc::new(cx.sessions.rejoin(id, &request).await?), request))
        };
        match joined.await {
            Ok((joined, request)) => {
                let hold = connection.hold_new(&joined, &request);
                if !Arc::ptr_eq(&hold.joined, &joined) {
                    // The connection was in the session already, and this handle's drop is no break.
                    joined.mark_clean();
                } else if !Arc::ptr_eq(&hold.current(), &joined) {
                    // Its client is silent, so it must not stay in the session through this handle.
                    joined.suspend();
                }
                return Some((hold, request));
            }
            Err(Fault::SessionNotFound) => return None,
            Err(_) => sleep(REJOIN_DELAY).await,
        }
    }
}

/// The request of a membership, as far as its resume needs it.
fn request(
    connection: &Connection,
    membership: &pb::Membership,
    versions: Arc<[Arc<pontoon_raft::catalog::command::Version>]>,
) -> Option<CallRequest> {
    let user = user::decode(membership.user.as_ref())?;
    let began = clock::now();
    Some(CallRequest {
        tenant: user.tenant,
        owner: user.owner,
        credential: Default::default(),
        reach: user.reach,
        private: true,
        client: connection.origin.peer.ip(),
        function: user.function,
        versions,
        named: true,
        may_run_any: false,
        window: membership.window_ms.map(Duration::from_millis),
        deadline: began + timeouts::GROUP,
        wait_limits: WaitLimits {
            wait: timeouts::GROUP,
            queue_deadline: began,
        },
        kind: if membership.is_grpc {
            CallKind::Grpc
        } else {
            CallKind::Plain
        },
        began,
        shared: None,
        name: None,
        unslotted: false,
        eligible: Eligible::All,
        model: None,
        releasing: Vec::new(),
        is_admitted: true,
        budget: None,
    })
}
