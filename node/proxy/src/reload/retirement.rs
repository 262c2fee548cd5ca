//! The old process's steps in a reload, and its handling of the active process's orders afterwards.

use super::Active;
use crate::call::Phase;
use pontoon_net::channel::Outbox;
use pontoon_proto::reload::{self as pb, order::Order};
use std::sync::atomic::Ordering;

/// A process that no longer gives calls to workers.
pub struct Retirement(Active);

impl Retirement {
    /// Stops accepting clients. Every call that no worker has seen gives up its place, and waits for [`Self::commit`].
    pub fn begin(active: Active) -> Self {
        active.cx.in_flight.enter(Phase::Paused);
        active.cx.reload.paused.cancel();
        Self(active)
    }

    /// Whether the groups may stop.
    pub fn is_settled(&self) -> bool {
        self.0.cx.in_flight.is_settled() && self.0.cx.sessions.is_settled()
    }

    /// Adds this process to a snapshot, with its connections and calls. From now on they send their changes to `reports`.
    pub fn snapshot(
        &self,
        mut process: pb::Process,
        reports: &Outbox<pb::Report>,
        snapshot: &mut pb::Snapshot,
    ) {
        let cx = &self.0.cx;
        cx.in_flight.enter(Phase::Retired);
        process.calls = cx.in_flight.carry(reports);
        let mut connections = self.0.registry.connections.lock();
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
        snapshot.next_connection = self.0.registry.next_number.load(Ordering::Relaxed) + 100_000;
        snapshot.waiting = cx.reload.waiting.lock().len() as u64;
    }

    /// Forwards the requests that have waited, and all later ones.
    pub fn commit(&self) {
        self.0.cx.reload.commit();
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
            Order::Schedule(schedule) if schedule.only_makes_room => {
                self.0.cx.reload.leaving.cancel();
                connections()
                    .own
                    .values()
                    .for_each(|connection| connection.make_room());
            }
            Order::EndCall(call) => self.0.cx.in_flight.end_carried(call),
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
        let cx = &self.0.cx;
        cx.counters.connections.get() + cx.counters.calls.get() + cx.reload.forwarders.get() == 0
    }
}
