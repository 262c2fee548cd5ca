//! Words the notes about keys that expire soon (O-WRN-10), and collects those that the nodes report.

use super::Facts;
use pontoon_findings::Kind;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Key, KeyKind, KeyTimes};
use std::collections::{BTreeMap, BTreeSet};

const WEEK: u64 = 7 * 24 * 60 * 60;

/// A key for a week may last this much longer, in seconds, because clocks differ.
const CLOCK_SLACK: u64 = 300;

/// The maximum number of expiring keys with a note.
const NOTES_MAX: usize = 10;

impl Facts {
    pub(super) fn key_notes(&self) -> Vec<pb::Warning> {
        let catalog = &self.catalog;
        let states = self.states.values();
        // A sidecar tries several nodes.
        let reported = BTreeMap::from_iter(
            states
                .flat_map(|state| state.notes.iter().cloned())
                .map(|note| (note.what.clone(), note)),
        );
        let reported = reported.into_values().map(|note| pb::Warning {
            what: note.what,
            cure: note.cure,
            kind: note.kind,
            subject: note.subject,
            ..Default::default()
        });
        reported.chain(self.expiring_keys(catalog)).collect()
    }

    /// The keys that expire first.
    fn expiring_keys(&self, catalog: &Catalog) -> Vec<pb::Warning> {
        let mut attached = BTreeSet::new();
        for directory in &self.calls.directories {
            attached.extend(
                directory
                    .workers()
                    .filter_map(|one| directory.worker_key(one.id)),
            );
        }
        let now = self.unix_now;
        let keys = catalog.keys().filter(|key| !key.revoked).filter_map(|key| {
            let expiry = key.expires_unix?;
            let is_attached = attached.contains(&key.id);
            needs_note(expiry, key.times, is_attached, now).then_some((expiry, key))
        });
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_key(|(expiry, _)| *expiry);
        let notes = keys.into_iter().take(NOTES_MAX);
        notes.map(|(expiry, key)| expiring(key, expiry)).collect()
    }
}

/// Whether a key is in use, expires within a week, and was made for longer. A sidecar uses its key for as long as it `is_attached`.
fn needs_note(expiry: u64, times: KeyTimes, is_attached: bool, now: u64) -> bool {
    (now + 1..=now + WEEK).contains(&expiry)
        && (is_attached || times.used + WEEK > now)
        && expiry > times.created + WEEK + CLOCK_SLACK
}

/// Its subject is a label of a metric, so only the text names the key and its holder.
fn expiring(key: &Key, expiry: u64) -> pb::Warning {
    let holder = match key.subject.as_str() {
        "" => String::new(),
        subject => format!(" of {subject}"),
    };
    let command = match key.kind {
        KeyKind::Worker { .. } => "worker token FUNCTION",
        KeyKind::Client { .. } | KeyKind::Admin(_) => "key create",
    };
    pb::Warning {
        what: format!(
            "key {}{holder} is in use, and expires on {}",
            key.id,
            clock::date(expiry)
        ),
        cure: format!(
            "replace it with one from `pontoon {command}`, and then revoke it with `pontoon key revoke`"
        ),
        kind: Kind::Expiry.into(),
        subject: "key".to_owned(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_wrn_10c_key_in_use_is_a_note_in_its_last_week_unless_it_was_made_for_no_longer() {
        const DAY: u64 = WEEK / 7;
        // The days of its creation, last use and expiry. Today is day 100.
        for (created, used, expiry, is_attached, expected) in [
            (10, 99, 107, false, true),
            (0, 99, 101, false, true),
            (10, 10, 101, true, true),
            (10, 99, 108, false, false),
            (10, 99, 100, false, false),
            (10, 93, 101, false, false),
            (10, 0, 101, false, false),
            (96, 99, 103, true, false),
        ] {
            let times = KeyTimes {
                created: created * DAY,
                used: used * DAY,
            };
            let has_note = needs_note(expiry * DAY, times, is_attached, 100 * DAY);
            assert_eq!(has_note, expected, "{times:?}, day {expiry}");
        }
    }
}
