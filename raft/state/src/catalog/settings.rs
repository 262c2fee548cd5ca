//! Reads and changes the catalog's cluster-wide settings: the entry format, the catalog's Raft timing, the catalog incarnation,
//! and the autopilot switch.

use super::audit::CLUSTER;
use super::command::{Command, Incarnation, RECORD_MAX, Reply};
use super::{Catalog, Outcome};
use crate::format::{ACCESS_FORMAT, RECORDS_FORMAT, SAFE_DEFAULTS_FORMAT, WHOLE_RECORDS_FORMAT};
use crate::machine::Machine as _;
use crate::member::TimingProfile;
use crate::record::{Field, Record as _};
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

    /// The form of a command that every member at the catalog's format can decode (O-UPG-2). No other form may enter the log.
    ///
    /// # Errors
    ///
    /// If it has a field of a later format.
    pub fn for_log(&self, command: Command) -> Result<Command, Reply> {
        match &command {
            Command::AddVersion(version) => self.check_fields(&version.0.fields_since(0))?,
            Command::AddKey(key) => self.check_fields(&key.0.fields_since(0))?,
            Command::ChangeVersion { fields, .. } => self.check_fields(fields)?,
            Command::ChangeKey { fields, .. } => self.check_fields(fields)?,
            Command::ChangeTrust { fields, .. } => self.check_fields(fields)?,
            _ => {}
        }
        match command {
            Command::All(commands) => {
                // An old command may repeat stored values, which an earlier one of the same entry may have changed.
                let mut scratch = self.clone();
                let each = commands.into_iter().map(|one| {
                    let one = scratch.for_log(one)?;
                    if !self.has_whole_records() {
                        scratch.apply(0, self.clock(), one.clone(), &mut Vec::new());
                    }
                    Ok(one)
                });
                each.collect::<Result<_, _>>().map(Command::All)
            }
            _ if self.has_whole_records() => Ok(command),
            _ => self.lower(command),
        }
    }

    /// Applies a command as if it had been proposed, to try it on a copy of the catalog.
    pub fn try_command(&mut self, index: u64, command: Command) -> Reply {
        match self.for_log(command) {
            Ok(command) => self.apply(index, self.clock(), command, &mut Vec::new()),
            Err(rejection) => rejection,
        }
    }

    /// Rejects the fields of later formats.
    pub(super) fn check_fields(&self, fields: &[impl Field]) -> Outcome {
        let newer = fields.iter().find(|field| field.since() > self.format());
        newer.map_or(Ok(()), |field| {
            self.in_format(
                field.since(),
                &format!("the setting `{}` needs", field.name()),
            )
        })
    }

    /// Whether the log has commands with whole records.
    pub fn has_whole_records(&self) -> bool {
        self.format() >= WHOLE_RECORDS_FORMAT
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
