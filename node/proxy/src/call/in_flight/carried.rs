//! The calls in flight during a reload: each one is either cancelled and forwarded to the successor, or *carried* to its end.

use super::{Claim, Entry, InFlight, Registration};
use crate::call::user;
use pontoon_auth::SessionScope;
use pontoon_net::channel::Outbox;
use pontoon_proto::id::{KeyId, RequestId, VersionId, WorkerId};
use pontoon_proto::reload::{self as pb, id_bytes, report::Report};
use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};

/// The progress of a reload in the old process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// No call may acquire a worker.
    Paused = 1,
    /// The snapshot has been taken.
    Retired = 2,
}

/// The report of a carried call. Dropping it sends it, which ends the call's placeholder.
#[derive(Debug)]
pub(in crate::call) struct Carried {
    pub(in crate::call) report: pb::CallEnded,
    reports: Outbox<pb::Report>,
}

impl Drop for Carried {
    fn drop(&mut self) {
        self.reports
            .send(Report::CallEnded(std::mem::take(&mut self.report)));
    }
}

impl InFlight {
    /// Whether a reload has reached this phase.
    pub(crate) fn has_reached(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Acquire) >= phase as u8
    }

    /// Enters a phase, and wakes all calls.
    pub(crate) fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Release);
        for shard in &self.shards {
            let wakers = Vec::from_iter(
                shard
                    .lock()
                    .iter()
                    .filter_map(|(_, entry)| entry.waker.clone()),
            );
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    /// Whether no call needs this process's groups or peers any more.
    pub(crate) fn is_settled(&self) -> bool {
        let is_settled = |entry: &Entry| match entry.claim {
            Claim::None | Claim::Opening => false,
            Claim::Worker { .. } => entry
                .tunnel
                .as_ref()
                .is_none_or(|tunnel| tunnel.delivery.is_open()),
            Claim::Forwarded | Claim::Placeholder(_) => true,
        };
        self.shards
            .iter()
            .all(|shard| shard.lock().iter().all(|(_, entry)| is_settled(entry)))
    }

    /// Describes the calls that have a worker, and makes each report its end.
    pub(crate) fn carry(&self, reports: &Outbox<pb::Report>) -> Vec<pb::Call> {
        let mut calls = Vec::new();
        for shard in &self.shards {
            for (_, entry) in shard.lock().iter_mut() {
                let number = calls.len() as u64;
                if let Some(call) = describe(number, entry) {
                    calls.push(call);
                    let report = pb::CallEnded {
                        number,
                        ..Default::default()
                    };
                    entry.carried = Some(Box::new(Carried {
                        report,
                        reports: reports.clone(),
                    }));
                } else if matches!(entry.claim, Claim::Opening)
                    && entry
                        .tunnel
                        .as_ref()
                        .is_some_and(|tunnel| tunnel.delivery.is_open())
                {
                    // Its worker has seen it, but no process will learn of its session.
                    entry.ended_by.get_or_insert(super::EndedBy::Operator);
                    self.epoch.fetch_add(1, Ordering::Release);
                    entry.waker.take().into_iter().for_each(Waker::wake);
                }
            }
        }
        calls
    }

    /// Ends a carried call, because its placeholder was ended.
    pub(crate) fn end_carried(&self, order: &pb::EndCall) {
        let mut shard = self.shard_of(order.connection).lock();
        let is_meant = |entry: &Entry| {
            entry
                .carried
                .as_ref()
                .is_some_and(|carried| carried.report.number == order.number)
        };
        if let Some((_, entry)) = shard.iter_mut().find(|(_, entry)| is_meant(entry)) {
            entry.ended_by.get_or_insert(if order.is_silent {
                super::EndedBy::Silence
            } else {
                super::EndedBy::Operator
            });
            self.epoch.fetch_add(1, Ordering::Release);
            entry.waker.take().into_iter().for_each(Waker::wake);
        }
    }
}

fn describe(number: u64, entry: &Entry) -> Option<pb::Call> {
    let Claim::Worker {
        version,
        has_session,
        has_slot,
    } = entry.claim
    else {
        return None;
    };
    let caller = entry.caller.as_ref()?;
    Some(pb::Call {
        age_ms: entry
            .began
            .map_or(0, |began| began.elapsed().as_millis() as u64),
        number,
        connection: entry.connection,
        user: Some(user::encode(
            caller.tenant,
            caller.owner,
            entry.access.function?,
            if caller.may_mint() {
                SessionScope::Minter
            } else {
                caller.reach()
            },
        )),
        subject: caller.subject().to_owned(),
        key: id_bytes(caller.billed_key().map(KeyId::to_bytes)),
        request_id: id_bytes(entry.id.map(RequestId::to_bytes)),
        version: id_bytes(VersionId::to_bytes(version)),
        worker: id_bytes(entry.worker().map(WorkerId::to_bytes)),
        has_session,
        has_slot,
        basis: caller.basis().map(user::encode_basis),
        needs_manage: entry.access.needs_manage,
    })
}

impl Registration<'_> {
    /// Returns once a reload has reached this phase. Only for use inside [`Self::unless_ended`], which keeps the waker.
    pub(in crate::call) fn reached(&self, phase: Phase) -> impl Future<Output = ()> {
        poll_fn(move |_| {
            if self.has_reached(phase) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }

    pub(in crate::call) fn has_reached(&self, phase: Phase) -> bool {
        self.all.has_reached(phase)
    }

    /// Adds to the report of a carried call. Returns false if the call is not carried.
    pub(in crate::call) fn report(&self, add: impl FnOnce(&mut pb::CallEnded)) -> bool {
        self.has_reached(Phase::Retired)
            && self.shard.lock()[self.key]
                .carried
                .as_mut()
                .map(|carried| add(&mut carried.report))
                .is_some()
    }

    /// Removes the call's entry, and returns its report if it is carried.
    pub(in crate::call) fn finish(self) -> Option<Box<Carried>> {
        let entry = self.shard.lock().remove(self.key);
        std::mem::forget(self);
        entry.carried
    }
}
