//! The old process's steps in a reload, and its handling of the active process's orders afterwards.

use crate::call::{Context, Phase};
use pontoon_net::channel::Outbox;
use pontoon_proto::reload::{self as pb, order::Order};
use pontoon_scheduler::Sessions;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A process that no longer gives calls to workers.
pub struct Retirement(Arc<Context<Sessions>>);

impl Retirement {
    /// Stops accepting clients. Every call that no worker has seen gives up its place, and waits for [`Self::commit`].
    pub fn begin(cx: Arc<Context<Sessions>>) -> Self {
        cx.in_flight.enter(Phase::Paused);
        cx.registry.paused.cancel();
        Self(cx)
    }

    /// Whether the groups may stop.
    pub fn is_settled(&self) -> bool {
        self.0.in_flight.is_settled() && self.0.sessions.is_settled()
    }

    /// Adds this process to a snapshot, with its connections and calls. From now on they send their changes to `reports`.
    pub fn snapshot(
        &self,
        mut process: pb::Process,
        reports: &Outbox<pb::Report>,
        snapshot: &mut pb::Snapshot,
    ) {
        let cx = &self.0;
        cx.in_flight.enter(Phase::Retired);
        process.calls = cx.in_flight.carry(reports);
        let mut connections = cx.registry.connections.lock();
        connections.reports = Some(reports.clone());
        process.connections = connections
            .own
            .values()
            .map(|connection| connection.retire(cx, reports, true))
            .collect();
        // Their requests may still arrive here.
        for connection in connections.adopted.values() {
            connection.retire(cx, reports, false);
        }
        snapshot.processes.push(process);
        // Connections that wait at a port which the successor has not taken get their numbers later.
        snapshot.next_connection = cx.registry.next_number.load(Ordering::Relaxed) + 100_000;
        snapshot.waiting = cx.registry.waiting.lock().len() as u64;
    }

    /// Forwards the requests that have waited, and all later ones.
    pub fn commit(&self) {
        self.0.registry.commit();
    }

    /// Carries out an order about a connection or a call.
    pub fn obey(&self, order: &Order) {
        let connections = || self.0.registry.connections.lock();
        match order {
            Order::Status(status) => connections()
                .own
                .get(&status.connection)
                .into_iter()
                .for_each(|connection| connection.set_status(*status)),
            Order::EndCall(call) => self.0.in_flight.end_carried(call),
            Order::Reconnect(_) => {
                let all = connections();
                all.own
                    .values()
                    .chain(all.adopted.values())
                    .for_each(|connection| connection.disconnect_active());
            }
            _ => {}
        }
    }

    /// Whether this process has no more work.
    pub fn is_idle(&self) -> bool {
        let cx = &self.0;
        cx.counters.connections.get() + cx.counters.calls.get() + cx.registry.forwarders.get() == 0
    }
}
