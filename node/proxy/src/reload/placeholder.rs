//! A *placeholder* stands for a call that a retired process carries. It holds the call's session or slot, and is listed, counted and
//! ended like a local call.

use super::{Active, connection};
use crate::call::{Claim, EndedBy, user};
use crate::telemetry::access_log::count_carried;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use pontoon_auth::{Caller, user_name};
use pontoon_net::channel::Outbox;
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::id::{KeyId, RequestId, VersionId, WorkerId};
use pontoon_proto::reload::{self as pb, order::Order};
use pontoon_scheduler::{CallRequest, SessionHandle as _, SessionService as _};
use pontoon_tunnel::timeouts;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The placeholders of one retired process.
pub(super) struct Placeholders {
    active: Active,
    orders: Outbox<pb::Order>,
    calls: Mutex<BTreeMap<u64, (pb::Call, oneshot::Sender<pb::CallEnded>)>>,
}

impl Placeholders {
    pub(super) fn new(active: Active, orders: Outbox<pb::Order>) -> Self {
        Self {
            active,
            orders,
            calls: Mutex::default(),
        }
    }

    /// Takes the call's slot immediately, so that no credit stream is opened without it.
    pub(super) fn add(&self, call: &pb::Call) {
        let (sender, ended) = oneshot::channel();
        if let Some(placeholder) =
            placeholder(&self.active, call.clone(), self.orders.clone(), ended)
        {
            self.calls
                .lock()
                .insert(call.number, (call.clone(), sender));
            tasks::spawn(Kind::Worker, "placeholder", placeholder);
        }
    }

    pub(super) fn end(&self, ended: &pb::CallEnded) {
        if let Some((_, sender)) = self.calls.lock().remove(&ended.number) {
            let _or_stopping = sender.send(ended.clone());
        }
    }

    pub(super) fn clear(&self) {
        self.calls.lock().clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.lock().is_empty()
    }

    pub(super) fn snapshot(&self) -> Vec<pb::Call> {
        self.calls
            .lock()
            .values()
            .map(|(call, _)| call.clone())
            .collect()
    }

    /// The user of each call whose connection is selected.
    pub(super) fn users(&self, is_selected: impl Fn(u64) -> bool) -> Vec<String> {
        let calls = self.calls.lock();
        let selected = calls
            .values()
            .filter(|(call, _)| is_selected(call.connection));
        selected
            .map(|(call, _)| user_name(&call.subject, KeyId::from_slice(&call.key)))
            .collect()
    }
}

/// The task of one placeholder; `None` if the call is malformed.
fn placeholder(
    active: &Active,
    call: pb::Call,
    orders: Outbox<pb::Order>,
    mut ended: oneshot::Receiver<pb::CallEnded>,
) -> Option<impl Future<Output = ()> + use<>> {
    let cx = Arc::clone(&active.cx);
    let user = user::decode(call.user.as_ref())?;
    let id = RequestId::from_slice(&call.request_id)?;
    let version = VersionId::from_slice(&call.version)?;
    let worker = WorkerId::from_slice(&call.worker);
    let key = KeyId::from_slice(&call.key);
    let basis = call.basis.clone().map(user::decode_basis);
    let caller = Caller::of_record(user.tenant, user.owner, key, call.subject.clone(), basis);
    let slot = worker.filter(|_| call.has_slot).map(|worker| {
        active
            .balancer
            .carry(version, worker, (user.tenant, user.owner))
    });
    // A call can outlast its connection.
    let connection = active
        .registry
        .connections
        .lock()
        .adopted
        .get(&call.connection)
        .cloned();
    let open = connection
        .as_ref()
        .map(|connection| connection.begin_call());
    let counted = cx.counters.calls.enter();
    Some(async move {
        let registration = cx.in_flight.register(call.connection, None);
        registration.set_claim(Claim::Placeholder(worker));
        registration.set_age(std::time::Duration::from_millis(call.age_ms));
        registration.set_caller(&caller, Some(user.function));
        if call.needs_manage {
            registration.set_needs_manage();
        }
        registration.set_id(id);
        let mut session = None;
        let membership = pb::Membership {
            session: call.request_id,
            user: call.user,
            version: call.version,
            ..Default::default()
        };
        let hold = async {
            let connection = connection.as_ref().filter(|_| call.has_session);
            session = OptionFuture::from(
                connection.map(|connection| connection::rejoin(&cx, connection, &membership)),
            )
            .await
            .flatten();
            std::future::pending().await
        };
        let wait = async {
            match registration.unless_ended(pin!(&mut ended)).await {
                Ok(report) => report,
                Err(cause) => {
                    let is_silent = matches!(cause, EndedBy::Silence);
                    orders.send(Order::EndCall(pb::EndCall {
                        number: call.number,
                        connection: call.connection,
                        is_silent,
                    }));
                    (&mut ended).await
                }
            }
        };
        let report = tokio::select! {
            biased;
            report = wait => report.unwrap_or(pb::CallEnded { was_cut: true, ..Default::default() }),
            never = hold => never,
        };
        cx.budgets.add_tokens(
            caller.tenant,
            caller.owner,
            caller.subject(),
            report.budget_tokens,
        );
        if let Some(summary) = &report.summary {
            count_carried(&cx.counters, summary, &caller, user.function, id, worker);
        }
        drop((registration, slot, open, counted));
        if let Some((hold, request)) = session {
            if report.was_cut {
                hold.current().mark_cut();
            }
            drop(hold);
            if report.ends_session {
                let _or_expires = cx
                    .sessions
                    .release(
                        id,
                        &CallRequest {
                            deadline: clock::now() + timeouts::GROUP,
                            ..request
                        },
                    )
                    .await;
            }
        }
    })
}
