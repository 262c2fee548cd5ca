//! Reads and changes the catalog's cluster-wide settings: the entry format, the catalog's Raft timing, the catalog incarnation,
//! and the autopilot switch.

use super::audit::CLUSTER;
use super::command::{Command, Incarnation, Pin, RECORD_MAX, Reply, Setting};
use super::{Catalog, Outcome};
use crate::format::{ACCESS_FORMAT, RECORDS_FORMAT, SAFE_DEFAULTS_FORMAT};
use crate::member::TimingProfile;
use pontoon_proto::format::{FORMAT, MIN_SERVED_FORMAT};
use serde::{Deserialize, Serialize};

/// The settings of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The newest format that leaders write; it only rises.
    pub format: u16,
    /// The catalog's timing, its profile of Raft timeouts.
    pub profile: TimingProfile,
    /// Whether the autopilot may change the groups' membership.
    pub autopilot: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            format: 1,
            profile: TimingProfile::default(),
            autopilot: true,
        }
    }
}

impl Catalog {
    /// The cluster-wide settings.
    pub fn settings(&self) -> Settings {
        self.records.settings
    }

    /// The newest entry format that leaders write.
    pub fn format(&self) -> u16 {
        self.records.settings.format
    }

    /// Whether this build serves at the catalog's format. If so, all members can apply every command up to [`MIN_SERVED_FORMAT`].
    pub fn can_serve(&self) -> bool {
        self.format() >= MIN_SERVED_FORMAT
    }

    /// The newest entry format that all members support.
    pub fn format_supported(&self) -> u16 {
        let oldest = self.members().map(|node| node.format).min();
        oldest.map_or(FORMAT, |oldest| oldest.min(FORMAT))
    }

    /// The catalog incarnation. `None` until shortly after the format has reached 7.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.records.incarnation
    }

    pub(super) fn set_incarnation(&mut self, incarnation: Incarnation) -> Outcome {
        self.in_format(ACCESS_FORMAT, "an incarnation needs")?;
        self.records.incarnation.get_or_insert(incarnation);
        Ok(())
    }

    /// Rejects a command that a member at the catalog's format may not decode (O-UPG-2). It must not enter the log.
    ///
    /// # Errors
    ///
    /// The reply that rejects it.
    pub fn check_format(&self, command: &Command) -> Result<(), Reply> {
        let what = match command {
            Command::All(commands) => {
                return commands.iter().try_for_each(|one| self.check_format(one));
            }
            Command::By { command, .. } => return self.check_format(command),
            Command::CreateVersion(version) if version.policy.pin == Pin::Strict => {
                "a strict pin needs"
            }
            Command::Set {
                setting: Setting::SharedNames(_),
                ..
            } => "private sessions with shared names need",
            Command::Set {
                setting: Setting::NoManage(_),
                ..
            }
            | Command::SetTrustManage { .. } => "the setting `manage` needs",
            Command::Set {
                setting: Setting::Aborted(_),
                ..
            } => "aborting a key's calls needs",
            Command::Set {
                setting: Setting::Public(_),
                ..
            } => "a public key needs",
            Command::SetUserLimit { .. } => "limits for users need",
            Command::SetUserHeader { .. } => "a user header needs",
            _ => return Ok(()),
        };
        self.in_format(SAFE_DEFAULTS_FORMAT, what)
    }

    /// Whether the entries that are applied now remember forgotten models.
    pub(super) fn has_format_13(&self) -> bool {
        self.format() >= SAFE_DEFAULTS_FORMAT
    }

    /// Rejects a command if the entry format is below `needed`. `what` starts the error message, as in "limits need".
    pub(super) fn in_format(&self, needed: u16, what: &str) -> Outcome {
        let format = self.format();
        if format >= needed {
            return Ok(());
        }
        Err(Reply::Refused(format!(
            "{what} entry format {needed}, and the cluster writes {format}: upgrade all nodes, \
             and run `pontoon cluster finish-upgrade`, after which you can't roll back"
        )))
    }

    pub(super) fn set_autopilot(&mut self, index: u64, on: bool, actor: &str) -> Outcome {
        if self.records.settings.autopilot != on {
            self.records.settings.autopilot = on;
            let what = if on { "resume" } else { "pause" };
            self.log(index, actor, format!("{what} the autopilot"));
        }
        Ok(())
    }

    pub(super) fn record(&mut self, index: u64, what: String, actor: &str) -> Outcome {
        if self.format() < RECORDS_FORMAT {
            return Err(Reply::Refused(format!(
                "audit entries for node operations need entry format {RECORDS_FORMAT}, and the \
                 cluster writes {}: the format is raised within seconds once all nodes support it",
                self.format()
            )));
        }
        if what.is_empty() || what.len() > RECORD_MAX {
            return Err(Reply::Invalid(format!(
                "an audit entry must be 1 to {RECORD_MAX} bytes"
            )));
        }
        self.log(index, actor, what);
        Ok(())
    }

    /// Raises the format if every node supports it. A node that doesn't could no longer replicate its groups.
    pub(super) fn raise_format(&mut self, index: u64, format: u16) -> Outcome {
        if format <= self.records.settings.format {
            return Ok(());
        }
        if let Some(node) = self.members().find(|node| node.format < format) {
            return Err(Reply::Refused(format!(
                "node {} only supports entry formats up to {}: upgrade or remove it first",
                node.name, node.format
            )));
        }
        self.write_format(index, format);
        Ok(())
    }

    /// Sets the format that leaders write from now on.
    pub(super) fn write_format(&mut self, index: u64, format: u16) {
        let before = self.format();
        if format == before {
            return;
        }
        self.records.settings.format = format;
        self.keep_legacy_protect(before);
        self.log(
            index,
            CLUSTER,
            format!("raise the entry format to {format}"),
        );
    }
}
