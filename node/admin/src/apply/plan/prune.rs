//! `pontoon apply --prune`: plans the removal of records that belong to the file's tenants and are not in the file. Tenants and
//! operators' keys are never removed.

use super::{Outcome, Planner};
use crate::apply::fields::Record;
use crate::apply::file;
use crate::apply::table::Place;
use crate::trust;
use pontoon_proto::id::{TenantId, VersionId};
use pontoon_raft::catalog::command::{Command, Entity, KeyKind};
use std::collections::{BTreeMap, BTreeSet};

impl Planner<'_> {
    /// The unlisted records, each with the place of its tenant, in an order in which they can be removed.
    pub(super) fn unlisted<'f>(
        &self,
        tenants: &[(TenantId, &'f file::Tenant)],
    ) -> Vec<(Record, &'f Place)> {
        let places: BTreeMap<_, _> = tenants
            .iter()
            .map(|(id, tenant)| (*id, &tenant.place))
            .collect();
        // Keys and trusts are planned later, so they are not in `listed` yet.
        let mut hashes = BTreeSet::new();
        let mut trusts = BTreeSet::new();
        for (id, tenant) in tenants {
            let worker_keys = tenant
                .functions
                .iter()
                .flat_map(|function| &function.versions)
                .flat_map(|version| &version.worker_keys);
            hashes.extend(
                tenant
                    .keys
                    .iter()
                    .chain(worker_keys)
                    .filter_map(|key| self.hash_of(*id, key)),
            );
            trusts.extend(
                tenant
                    .trusts
                    .iter()
                    .filter_map(|one| Some(Record::Trust(*id, trust::party(&one.patch).ok()?))),
            );
        }
        let catalog = &self.catalog;
        let keys = catalog
            .keys()
            .filter(|key| !key.revoked && !hashes.contains(&key.hash))
            .filter_map(|key| match key.kind {
                KeyKind::Client { tenant, .. } | KeyKind::Worker { tenant, .. } => {
                    Some((Record::Key(key.id), tenant))
                }
                KeyKind::Admin(_) => None,
            });
        let parties = catalog.trusts().map(|trust| {
            (
                Record::Trust(trust.tenant, trust.party.clone()),
                trust.tenant,
            )
        });
        let functions = places
            .keys()
            .flat_map(|tenant| catalog.functions_of(*tenant))
            .flat_map(|function| {
                let versions = catalog
                    .versions_of(function.id)
                    .map(|version| Record::Version(version.id));
                versions
                    .chain([Record::Function(function.id)])
                    .map(|record| (record, function.tenant))
            });
        let all = keys
            .chain(parties)
            .chain(functions)
            .filter(|(record, _)| !self.listed.contains(record) && !trusts.contains(record));
        all.filter_map(|(record, tenant)| Some((record, *places.get(&tenant)?)))
            .collect()
    }

    pub(super) fn remove(&mut self, record: &Record, place: &Place) -> Outcome {
        self.compared.push(record.clone());
        let actor = self.actor();
        let entity = match record.clone() {
            Record::Key(id) => {
                let abort_at = self.options.abort_at;
                let mut commands = Command::revocation(id, abort_at, &actor).into_iter();
                return commands.try_for_each(|command| self.run_command(place, "", command));
            }
            Record::Trust(tenant, party) => {
                return self.run_command(
                    place,
                    "",
                    Command::SetTrust {
                        party,
                        tenant,
                        trusted: false,
                        actor,
                    },
                );
            }
            Record::Tenant(_) => return Ok(()),
            Record::Function(id) => {
                self.share(place, id, &BTreeSet::new())?;
                Entity::Function(id)
            }
            Record::Version(id) => {
                self.release_version(id, place)?;
                Entity::Version(id)
            }
        };
        self.run_command(place, "", Command::Delete { entity, actor })
    }

    /// Checks that a version is unused, and takes it out of its function's weights.
    fn release_version(&mut self, id: VersionId, place: &Place) -> Outcome {
        let mut directories = self.options.directories.iter();
        if directories.any(|directory| {
            directory.queued(id) > 0 || directory.workers().any(|worker| worker.version == id)
        }) {
            let name = Record::Version(id).name(&self.catalog).unwrap_or_default();
            return Err(place.error("", format!("version {name} is not in the file, but has workers or waiting calls: stop its workers before you prune it")));
        }
        let Some(function) = self.catalog.version(id).map(|version| version.function) else {
            return Ok(());
        };
        let mut weights = self.catalog.weights(function).to_vec();
        let count = weights.len();
        weights.retain(|(version, _)| self.listed.contains(&Record::Version(*version)));
        if weights.len() == count {
            Ok(())
        } else {
            self.run_command(
                place,
                "",
                Command::SetWeights {
                    function,
                    weights,
                    actor: self.actor(),
                },
            )
        }
    }
}
