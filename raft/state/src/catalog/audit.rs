//! The catalog's audit trail: records who made each admin write and from where, and keeps the newest 1,000 entries.

use super::Catalog;
use super::command::{Command, Effect, Origin, Reply};
use crate::format::SETTINGS_FORMAT;
use crate::machine::{Clock, Machine as _};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The actor in the audit trail for changes that the cluster makes automatically.
pub(super) const CLUSTER: &str = "cluster";

/// Maximum number of audit entries. At 500 bytes each, they add 500 KB to every snapshot. The log output has all entries.
pub(super) const AUDIT_MAX: usize = 1_000;

/// Maximum length of an actor's name and of each field of an origin, in bytes. Longer strings are truncated.
const TEXT_MAX: usize = 256;

/// One admin write that changed something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audit {
    /// The log index of its entry.
    pub index: u64,
    /// The state clock at which it was applied.
    pub clock: Clock,
    /// The name of the operator or component that made the change.
    pub actor: String,
    /// A description of the change. Never contains a secret.
    pub what: String,
}

/// An audit entry with its origin, as stored from format 6 on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AuditWithOrigin {
    audit: Audit,
    /// `None` if the proposer attached no origin.
    origin: Option<Origin>,
}

impl Catalog {
    /// The newest admin writes, oldest first.
    pub fn audit(&self) -> impl Iterator<Item = &Audit> {
        self.audit_with_origins().map(|(audit, _)| audit)
    }

    /// The audit entries with their origins, if known, oldest first.
    pub fn audit_with_origins(&self) -> impl DoubleEndedIterator<Item = (&Audit, Option<&Origin>)> {
        let old = self.records.audit.iter().map(|audit| (&**audit, None));
        let dated = self.records.dated.iter();
        old.chain(dated.map(|dated| (&dated.audit, dated.origin.as_ref())))
    }

    /// Wraps a command with its origin, if the entry format supports that.
    pub fn with_origin(&self, command: Command, origin: Origin) -> Command {
        if self.format() < SETTINGS_FORMAT {
            return command;
        }
        let command = Box::new(command);
        Command::By { origin, command }
    }

    /// Applies a command whose entries in the audit trail have this origin.
    pub(super) fn by(
        &mut self,
        index: u64,
        now: Clock,
        mut origin: Origin,
        command: Command,
        effects: &mut Vec<Effect>,
    ) -> Result<Reply, Reply> {
        self.in_format(SETTINGS_FORMAT, "the origins of commands need")?;
        let Origin {
            action,
            target,
            subject,
            address,
            ..
        } = &mut origin;
        for text in [action, target, subject, address] {
            text.truncate(truncated(text).len());
        }
        self.origin = Some(Arc::new(origin));
        let reply = self.apply(index, now, command, effects);
        self.origin = None;
        Ok(reply)
    }

    /// Appends an audit entry, and drops the oldest ones beyond the limit.
    pub(super) fn log(&mut self, index: u64, actor: &str, what: String) {
        let audit = Audit {
            index,
            clock: self.records.clock,
            actor: truncated(actor).to_owned(),
            what,
        };
        if self.format() < SETTINGS_FORMAT {
            Arc::make_mut(&mut self.records.audit).push_back(Arc::new(audit));
        } else {
            let origin = self.origin.as_deref().cloned();
            let dated = Arc::new(AuditWithOrigin { audit, origin });
            Arc::make_mut(&mut self.records.dated).push_back(dated);
        }
        while self.records.audit.len() + self.records.dated.len() > AUDIT_MAX {
            if Arc::make_mut(&mut self.records.audit).pop_front().is_none() {
                Arc::make_mut(&mut self.records.dated).pop_front();
            }
        }
    }
}

/// Truncates a string to the length limit, at a character boundary.
fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}
