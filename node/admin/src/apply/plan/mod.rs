//! The planner of `pontoon apply`: turns a catalog file into commands and a diff. Each command is tried on a copy of the
//! catalog, so the catalog's own rules validate the file.
//!
//! [`functions`] plans functions and versions, [`access`] keys and trusts, and [`prune`] removals. Removals come before anything
//! that refers to a function by name, so that nothing is left referring to a removed one.

mod access;
mod functions;
mod prune;

use super::fields::{self, Record};
use super::file::{self, File};
use super::table::{self, Error, Place};
use super::values::Fields;
use crate::status::trusts;
use crate::steps::Steps;
use pontoon_proto::admin as pb;
use pontoon_proto::id::TenantId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Command, LimitChange, Limited, Reply, Tenant, UserLimit, UserLimitChange,
};
use pontoon_raft::directory::Directory;
use pontoon_raft::record::Field;
use pontoon_schema::derived_id;
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

/// The inputs of a plan besides the catalog and the file.
pub(super) struct Options {
    pub(super) actor: String,
    pub(super) prune: bool,
    /// The current time in milliseconds since 1970, if the calls of pruned keys are aborted.
    pub(super) abort_at: Option<u64>,
    /// Whether identity providers may use plaintext beyond loopback.
    pub(super) clear_text: bool,
    /// The workers and sessions of all regions.
    pub(super) directories: Vec<Arc<Directory>>,
}

#[derive(Debug)]
pub(super) struct Plan {
    /// Each is one log entry.
    pub(super) steps: Vec<Vec<Command>>,
    pub(super) changes: Vec<pb::Change>,
    pub(super) warnings: Vec<pb::Warning>,
    /// The number of records that `prune` would remove.
    pub(super) unlisted: u64,
}

pub(super) fn plan(
    catalog: &Catalog,
    text: &[u8],
    options: &Options,
) -> Result<Plan, Vec<pb::FileError>> {
    let file = File::read(text).map_err(|errors| table::located(text, errors))?;
    let mut planner = Planner {
        options,
        catalog: catalog.clone(),
        index: u64::MAX / 2,
        group: Vec::new(),
        steps: Steps::default(),
        listed: BTreeSet::new(),
        compared: Vec::new(),
        errors: Vec::new(),
    };
    let unlisted = planner.run(&file);
    if !planner.errors.is_empty() {
        return Err(table::located(text, planner.errors));
    }
    let mut seen = BTreeSet::new();
    let records = planner
        .compared
        .iter()
        .filter(|record| seen.insert(*record));
    let changes = records
        .filter_map(|record| change(record, catalog, &planner.catalog))
        .collect();
    let warnings = planner.listed.iter().filter_map(|record| match record {
        Record::Trust(_, party) => trusts::warning(&planner.catalog, planner.catalog.trust(party)?),
        _ => None,
    });
    let cure = || "add `subjects` or `claims` to it".to_owned();
    Ok(Plan {
        warnings: warnings
            .map(|warning| pb::Warning {
                cure: cure(),
                ..warning
            })
            .collect(),
        steps: planner.steps.into_entries(),
        changes,
        unlisted,
    })
}

type Outcome<T = ()> = Result<T, Error>;

struct Planner<'a> {
    options: &'a Options,
    /// The catalog after the commands so far.
    catalog: Catalog,
    /// The log index of the last command that was tried; above all real ones.
    index: u64,
    /// The commands of the current record, which are written together.
    group: Vec<Command>,
    steps: Steps,
    /// The records that the file has.
    listed: BTreeSet<Record>,
    /// The records that may have changed, in the order of the diff.
    compared: Vec<Record>,
    errors: Vec<Error>,
}

impl Planner<'_> {
    /// Returns the number of records that were not pruned.
    fn run(&mut self, file: &File) -> u64 {
        let tenants: Vec<_> = file
            .tenants
            .iter()
            .filter_map(|tenant| Some((self.record(|this| this.tenant(tenant))?, tenant)))
            .collect();
        let functions: Vec<_> = tenants
            .iter()
            .flat_map(|(id, tenant)| self.functions(*id, tenant))
            .collect();
        let versions: Vec<_> = functions
            .iter()
            .flat_map(|(id, function)| self.versions(*id, function))
            .collect();
        // After an error, records that the file does have may count as unlisted.
        let unlisted = if self.errors.is_empty() {
            self.unlisted(&tenants)
        } else {
            Vec::new()
        };
        if self.options.prune {
            for (record, place) in &unlisted {
                self.record(|this| this.remove(record, place));
            }
        }
        for (id, function) in &functions {
            self.record(|this| this.aliases_and_shares(*id, function));
        }
        self.keys_and_trusts(file, &tenants, &versions);
        if self.options.prune {
            0
        } else {
            unlisted.len() as u64
        }
    }

    /// Plans one record: its commands form one group, or its error is collected.
    fn record<T>(&mut self, plan: impl FnOnce(&mut Self) -> Outcome<T>) -> Option<T> {
        let planned = plan(self).map_err(|error| self.errors.push(error)).ok();
        self.steps.push(std::mem::take(&mut self.group));
        planned
    }

    /// Tries a command, and keeps it if it changes something. A rejection is an error at `key`.
    fn run_command(&mut self, place: &Place, key: &str, command: Command) -> Outcome {
        self.index += 1;
        let is_audited = !matches!(command, Command::UnlockNames { .. });
        match self.catalog.try_command(self.index, command.clone()) {
            Reply::Done => {}
            rejected => return Err(place.error(key, rejected.to_string())),
        }
        let last = self.catalog.audit_with_origins().next_back();
        if !is_audited || last.is_some_and(|(audit, _)| audit.index == self.index) {
            self.group.push(command);
        }
        Ok(())
    }

    /// Marks a record as listed in the file, and rejects duplicates.
    fn list(&mut self, record: Record, place: &Place, key: &str) -> Outcome {
        let kind = record.kind();
        self.compared.push(record.clone());
        if self.listed.insert(record) {
            Ok(())
        } else {
            Err(place.error(key, format!("the file has this {kind} twice: remove one")))
        }
    }

    fn actor(&self) -> String {
        self.options.actor.clone()
    }

    /// As [`Self::run_command`] for a command with fields. A rejection is an error at the first one that causes it.
    fn run_fields<F: Field>(
        &mut self,
        place: &Place,
        fields: Vec<F>,
        command: impl Fn(Vec<F>) -> Command,
    ) -> Outcome {
        self.run_command(place, "", command(fields.clone()))
            .or_else(|_| {
                let is_rejected = |count: &usize| {
                    self.catalog
                        .clone()
                        .try_command(0, command(fields[..*count].to_vec()))
                        != Reply::Done
                };
                let last = (0..=fields.len())
                    .find(is_rejected)
                    .and_then(|count| fields[..count].last());
                let key = last.map(Field::name).filter(|name| place.has(name));
                self.run_command(place, key.unwrap_or_default(), command(fields.clone()))
            })
    }

    fn limit(&mut self, place: &Place, of: Limited, change: LimitChange) -> Outcome {
        self.run_command(
            place,
            "limit",
            Command::SetLimit {
                of,
                change,
                actor: self.actor(),
            },
        )
    }

    fn tenant(&mut self, tenant: &file::Tenant) -> Outcome<TenantId> {
        let place = &tenant.place;
        let name = &tenant.name;
        let id = match fields::find_tenant(&self.catalog, name) {
            Some(known) => known.id,
            None => {
                let id = TenantId(free_id(&["tenant", name], |id| {
                    self.catalog.tenant(TenantId(id)).is_some()
                }));
                self.run_command(
                    place,
                    "",
                    Command::CreateTenant(Tenant {
                        id,
                        name: name.clone(),
                        actor: self.actor(),
                    }),
                )?;
                id
            }
        };
        self.list(Record::Tenant(id), place, "")?;
        self.limit(place, Limited::Tenant(id), tenant.limit)?;
        let present = self.catalog.user_limits(id).cloned().unwrap_or_default();
        // Removals come first, to make room.
        let removed = present
            .keys()
            .filter(|subject| !tenant.user_limits.contains_key(*subject))
            .map(|subject| (subject, UserLimit::default()));
        for (subject, limit) in removed.chain(
            tenant
                .user_limits
                .iter()
                .map(|(subject, limit)| (subject, *limit)),
        ) {
            if limit != present.get(subject).copied().unwrap_or_default() {
                let command = Command::SetUserLimit {
                    tenant: id,
                    subject: subject.clone(),
                    change: UserLimitChange::to(limit),
                    actor: self.actor(),
                };
                self.run_command(place, "", command)?;
            }
        }
        if let Some(suspended) = tenant.suspended {
            let actor = self.actor();
            self.run_command(
                place,
                "suspended",
                Command::SetSuspended {
                    tenant: id,
                    suspended,
                    actor,
                },
            )?;
        }
        Ok(id)
    }
}

/// The id for a new record. It depends only on the record's name, so concurrent commands create the same record, and all clusters
/// with the same file have the same ids.
fn free_id(name: &[&str], is_taken: impl Fn(Uuid) -> bool) -> Uuid {
    let ids = (0u64..).map(|attempt| derived_id(&[name, &[&attempt.to_string()]].concat()));
    ids.into_iter()
        .find(|id| !is_taken(*id))
        .unwrap_or_default()
}

/// The difference of one record between two catalogs.
fn change(record: &Record, before: &Catalog, after: &Catalog) -> Option<pb::Change> {
    let old = record.fields(before);
    let new = record.fields(after);
    let action = match (&old, &new) {
        _ if old == new => return None,
        (None, _) => "create",
        (_, None) => "remove",
        _ => "update",
    };
    let name = record.name(if new.is_some() { after } else { before })?;
    let old: Fields = old.unwrap_or_default();
    let new: Fields = new.unwrap_or_default();
    let keys = new
        .0
        .iter()
        .chain(old.0.iter().filter(|(key, _)| new.get(key).is_empty()))
        .map(|(key, _)| *key);
    let changed =
        keys.filter(|key| old.get(key) != new.get(key) && (action == "update" || *key != "name"));
    // A JWK Set has up to 16 KB, and a response has 10,000 changes.
    let short = |value: &str| match value.floor_char_boundary(200) {
        end if end < value.len() => format!("{}...", &value[..end]),
        _ => value.to_owned(),
    };
    let fields = changed.map(|key| pb::FieldChange {
        field: key.to_owned(),
        before: short(old.get(key)),
        after: short(new.get(key)),
    });
    Some(pb::Change {
        action: action.to_owned(),
        kind: record.kind().to_owned(),
        name,
        fields: fields.collect(),
    })
}
