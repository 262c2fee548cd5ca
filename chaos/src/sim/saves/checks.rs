//! The four rules of saved sessions, as pure functions of a run's records.

use pontoon_sim::Run;
use std::collections::BTreeMap;
use std::ops::Range;
use tokio::time::Instant;

/// A time in which a worker's sidecar may have been unreachable for its grace period.
pub(super) struct Outage {
    pub(super) worker: String,
    pub(super) time: Range<Instant>,
}

/// A user's call that has succeeded.
pub(super) struct Response {
    pub(super) session: String,
    pub(super) sum: i64,
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) runs: Vec<Run>,
    /// The time of each session's first call at its worker.
    pub(super) first_calls: BTreeMap<String, Instant>,
    /// In the order of their arrival.
    pub(super) responses: Vec<Response>,
    pub(super) outages: Vec<Outage>,
}

type Finding = (&'static str, String);

pub(super) fn findings(records: &Records) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (session, first_call) in &records.first_calls {
        let restored = records
            .success(session, false)
            .and_then(|run| run.succeeded);
        if restored.is_none_or(|at| at > *first_call) {
            findings.push((
                "restore first",
                format!("{session} got a call before its restore had succeeded"),
            ));
        } else if records.success(session, true).is_none() {
            findings.push((
                records.rule_of(session),
                format!("{session} was never saved"),
            ));
        }
    }
    let mut latest = BTreeMap::new();
    for response in &records.responses {
        if let Some(restore) = records.success(&response.session, false)
            && let Some((before, sum)) = latest.insert(&restore.key, (restore, response.sum))
            && before.session != restore.session
        {
            findings.extend(records.check_move(before, restore, response.sum > sum));
        }
    }
    findings
}

impl Records {
    /// A session's first restore or save that has succeeded.
    fn success(&self, session: &str, is_save: bool) -> Option<&Run> {
        let mut runs = self.runs.iter();
        runs.find(|run| run.session == session && run.is_save == is_save && run.succeeded.is_some())
    }

    /// The rule that protects a session's state.
    fn rule_of(&self, session: &str) -> &'static str {
        let has_failed = self
            .runs
            .iter()
            .any(|run| run.session == session && run.has_failed);
        if has_failed {
            "failed save"
        } else {
            "save first"
        }
    }

    /// Checks the restores of two consecutive sessions of a user. The second `continues` the sum of the first.
    fn check_move(&self, before: &Run, after: &Run, continues: bool) -> Option<Finding> {
        let [old, new] = [&before.session, &after.session];
        if after.serial <= before.serial {
            return Some((
                "serials",
                format!(
                    "{new} has {} after {old} with {}",
                    after.serial, before.serial
                ),
            ));
        }
        let saved = self.success(old, true).and_then(|run| run.succeeded);
        if saved.is_some_and(|at| at <= after.began) {
            return (!continues).then(|| {
                (
                    "newest state",
                    format!("{new} lacks the state that {old} has saved"),
                )
            });
        }
        let is_excuse = |outage: &Outage| {
            outage.worker == before.worker
                && outage.time.start < after.began
                && outage.time.end > before.began
        };
        let finding = format!(
            "{new} was restored before {old} was saved at {}",
            before.worker
        );
        (!self.outages.iter().any(is_excuse)).then(|| (self.rule_of(old), finding))
    }
}
