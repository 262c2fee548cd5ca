//! Plans an import: the commands that add an export's records to a catalog, or the conflicts that prevent it.
//!
//! A plan only adds. An existing record that differs from the file is a conflict, except that a key revoked on either side is
//! revoked. The commands are tried on a copy of the catalog, so that its own rules validate them.
//!
//! Commands form atomic groups of one record with all its settings. So if a record's id exists after an interrupted import, the
//! record is complete. No version accepts calls before its limits, weights and regions are set.

use super::file::{self, Export};
use super::records::{ExportedKey, ExportedVersion};
use crate::steps::Steps;
use pontoon_proto::id::{FunctionId, TenantId, VersionId, WorkerId};
use pontoon_proto::{MODEL_LIST_BYTES_MAX, MODELS_MAX};
use pontoon_raft::catalog::command::{
    Command, Function, KeyKind, Limit, LimitChange, Limited, Reply, Tenant, TrustField,
    UserLimitChange, VersionField, VersionState,
};
use pontoon_raft::catalog::{Catalog, Claim, Model};
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// Maximum length of a value in the text of a conflict, in characters.
const VALUE_MAX: usize = 100;

/// Maximum length of the file's cluster id and time in the audit trail, in characters.
const WORD_MAX: usize = 64;

/// The steps, conflicts and record counts of an import.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The commands to write. Each step is one log entry.
    pub(super) steps: Vec<Vec<Command>>,
    /// The conflicts, each with its remedy. The steps are valid only if there are none.
    pub(super) conflicts: Vec<String>,
    pub(super) tenants: u64,
    pub(super) functions: u64,
    pub(super) versions: u64,
    pub(super) keys: u64,
    /// The number of existing keys that the file revokes.
    pub(super) revoked: u64,
}

impl Plan {
    /// Compares an export with a catalog. `actor` names the importer in the audit trail.
    pub(super) fn new(catalog: &Catalog, export: &Export, actor: &str) -> Plan {
        let mut planner = Planner {
            catalog: catalog.clone(),
            actor: actor.to_owned(),
            absent: BTreeSet::new(),
            regions: BTreeMap::new(),
            steps: Steps::default(),
            plan: Plan::default(),
        };
        planner.run(export);
        planner.plan.steps = planner.steps.into_entries();
        let word = |text: &str| {
            text.chars()
                .filter(char::is_ascii_graphic)
                .take(WORD_MAX)
                .collect()
        };
        let cluster: String = word(&export.cluster);
        let time: String = word(&export.time);
        if let Some(last) = planner.plan.steps.last_mut() {
            last.push(Command::Record {
                what: format!("import what was exported from cluster {cluster} at {time}"),
                actor: planner.actor,
            });
        }
        planner.plan
    }
}

struct Planner {
    /// The catalog after the steps so far.
    catalog: Catalog,
    actor: String,
    /// Records that can't be added. Their dependents are skipped, so that each cause is reported once.
    absent: BTreeSet<Uuid>,
    /// Regions that this cluster doesn't have, with the number of versions that name them.
    regions: BTreeMap<String, usize>,
    steps: Steps,
    plan: Plan,
}

impl Planner {
    fn run(&mut self, export: &Export) {
        for tenant in &export.tenants {
            self.tenant(tenant);
        }
        let versions = export.versions.iter().map(|version| (version.id, version));
        let versions: BTreeMap<VersionId, &ExportedVersion> = versions.collect();
        let mut done = BTreeSet::new();
        // An alias can't be added beside a function of the same name, but such a function can be created later.
        let (with_aliases, others): (Vec<_>, Vec<_>) = export
            .functions
            .iter()
            .partition(|one| !one.aliases.is_empty());
        for function in with_aliases.into_iter().chain(others) {
            self.function(function, &versions, &mut done);
        }
        for version in &export.versions {
            if !done.contains(&version.id) {
                self.version(version);
            }
        }
        // A public key may replace a revoked one with the same rules.
        let (revoked, valid): (Vec<_>, Vec<_>) = export.keys.iter().partition(|key| key.revoked);
        for key in revoked.into_iter().chain(valid) {
            self.key(key);
        }
        for models in export.models.chunk_by(|one, next| one.0 == next.0) {
            self.models(models);
        }
        for (version, model) in &export.forgotten_models {
            self.forgotten_model(*version, model);
        }
        for (region, count) in std::mem::take(&mut self.regions) {
            let known: Vec<&str> = self
                .catalog
                .regions()
                .map(|one| one.name.as_str())
                .collect();
            let known = known.join(", ");
            self.plan.conflicts.push(format!(
                "region {region:?}, where sessions of {count} version(s) may be placed, is not in \
                 this cluster, which has {known}: map it to one of these with --region \
                 {region}=NAME, or start nodes there first"
            ));
        }
    }

    fn tenant(&mut self, tenant: &file::Tenant) {
        if let Some(known) = self.catalog.tenant(tenant.id) {
            let known = file::Tenant::of(&self.catalog, known);
            return self.compare("tenant", tenant.id.0, &known, tenant);
        }
        let create = Command::CreateTenant(Tenant {
            id: tenant.id,
            name: tenant.name.clone(),
            actor: self.actor.clone(),
        });
        let mut group = vec![create];
        group.extend(self.limit(Limited::Tenant(tenant.id), tenant.limit));
        if tenant.suspended {
            group.push(Command::SetSuspended {
                tenant: tenant.id,
                suspended: true,
                actor: self.actor.clone(),
            });
        }
        group.extend(
            tenant
                .user_limits
                .iter()
                .map(|(subject, limit)| Command::SetUserLimit {
                    tenant: tenant.id,
                    subject: subject.clone(),
                    change: UserLimitChange::to(*limit),
                    actor: self.actor.clone(),
                }),
        );
        let trusts = tenant.trusts.iter();
        group.extend(trusts.map(|party| Command::SetTrust {
            party: party.clone(),
            tenant: tenant.id,
            trusted: true,
            actor: self.actor.clone(),
        }));
        let rules = tenant
            .trust_rules
            .iter()
            .map(|(party, rules)| (party.clone(), rules.clone().fields()));
        let managing = tenant
            .managing_trusts
            .iter()
            .map(|party| (party.clone(), vec![TrustField::Manage(true)]));
        // One command for each trust, because below format 14 it writes all fields.
        let mut trusts = BTreeMap::<_, Vec<_>>::new();
        for (party, fields) in rules.chain(managing).chain(tenant.trust_fields.clone()) {
            trusts.entry(party).or_default().extend(fields);
        }
        group.extend(
            trusts
                .into_iter()
                .map(|(party, fields)| Command::ChangeTrust {
                    party,
                    fields,
                    actor: self.actor.clone(),
                }),
        );
        if self.add("tenant", tenant.id.0, group) {
            self.plan.tenants += 1;
        }
    }

    /// Adds a function with the versions that its weights name. Without its weights, a version could get calls that are
    /// meant for another one.
    fn function(
        &mut self,
        function: &file::Function,
        versions: &BTreeMap<VersionId, &ExportedVersion>,
        done: &mut BTreeSet<VersionId>,
    ) {
        if let Some(known) = self.catalog.function(function.id) {
            let known = file::Function::of(&self.catalog, known);
            return self.compare("function", function.id.0, &known, function);
        }
        if self.absent.contains(&function.tenant.0) {
            self.absent.insert(function.id.0);
            return;
        }
        let mut group = vec![Command::CreateFunction(Function {
            id: function.id,
            tenant: function.tenant,
            name: function.name.clone(),
            actor: self.actor.clone(),
        })];
        group.extend(function.aliases.iter().map(|alias| Command::SetAlias {
            function: function.id,
            alias: alias.clone(),
            present: true,
            actor: self.actor.clone(),
        }));
        let guests = function.shared_with.iter();
        // Skip guests that can't be added: they have their own conflict.
        let guests = guests.filter(|guest| !self.absent.contains(&guest.0));
        group.extend(guests.map(|guest| self.share(function.id, *guest, true)));
        let weights = function.weights.iter();
        let weighted: Vec<_> = weights.filter_map(|(id, _)| versions.get(id)).collect();
        for version in &weighted {
            group.push(self.create_version(version));
            // Weights can only be set while one of the versions is active. It may have been deactivated later.
            group.push(self.set_state(version.id, VersionState::Active));
        }
        if !function.weights.is_empty() {
            group.push(Command::SetWeights {
                function: function.id,
                weights: function.weights.clone(),
                actor: self.actor.clone(),
            });
        }
        let inactive = weighted
            .iter()
            .filter(|one| one.state == VersionState::Inactive);
        group.extend(inactive.map(|one| self.set_state(one.id, VersionState::Inactive)));
        done.extend(weighted.iter().map(|version| version.id));
        if self.add("function", function.id.0, group) {
            self.plan.functions += 1;
            self.plan.versions += weighted.len() as u64;
        } else {
            self.absent
                .extend(weighted.iter().map(|version| version.id.0));
        }
    }

    fn version(&mut self, version: &ExportedVersion) {
        if let Some(known) = self.catalog.version(version.id) {
            // Each cluster has its own order of versions.
            let mut both = [ExportedVersion::of(&self.catalog, known), version.clone()];
            both.iter_mut().for_each(|one| {
                one.fields
                    .retain(|field| !matches!(field, VersionField::Order(_)))
            });
            return self.compare("version", version.id.0, &both[0], &both[1]);
        }
        if self.absent.contains(&version.function.0) {
            self.absent.insert(version.id.0);
            return;
        }
        let mut group = vec![self.create_version(version)];
        if version.state == VersionState::Active {
            group.push(self.set_state(version.id, VersionState::Active));
        }
        if self.add("version", version.id.0, group) {
            self.plan.versions += 1;
        }
    }

    /// Adds the models of a version that has none yet. They belong to workers that don't exist, so the leader remembers them as
    /// those of departed ones.
    fn models(&mut self, models: &[(VersionId, Model)]) {
        let version = models[0].0;
        if self
            .catalog
            .models(version)
            .is_none_or(|known| known.is_started())
        {
            return;
        }
        let mut size = 0;
        let lists = models.chunk_by(|one, next| {
            size += one.1.entry.len();
            let fits = size + next.1.entry.len() <= MODEL_LIST_BYTES_MAX;
            size *= usize::from(fits);
            fits
        });
        for (number, list) in lists.flat_map(|list| list.chunks(MODELS_MAX)).enumerate() {
            let command = Command::ListModels {
                version,
                worker: WorkerId(Uuid::from_u128(number as u128)),
                list: Some(list.iter().map(|(_, model)| model.clone()).collect()),
                gone: Vec::new(),
            };
            self.add("version", version.0, vec![command]);
        }
    }

    fn forgotten_model(&mut self, version: VersionId, model: &str) {
        let is_unknown = self.catalog.models(version).is_some_and(|models| {
            models
                .claim(model)
                .is_none_or(|claim| claim == Claim::Possible)
                && models.forgotten().all(|name| name != model)
        });
        if is_unknown {
            let forget = Command::ForgetModel {
                version,
                model: model.to_owned(),
                actor: self.actor.clone(),
            };
            self.add("version", version.0, vec![forget]);
        }
    }

    /// The command that creates a version as inactive.
    fn create_version(&mut self, exported: &ExportedVersion) -> Command {
        let mut version = exported.record(self.actor.clone());
        version.state = VersionState::Inactive;
        if !self.catalog.has_whole_records() {
            version.order = 0;
        }
        match exported.regions.resolve(&self.catalog) {
            Ok(regions) => version.regions = regions,
            // That is a conflict; the rest is still checked.
            Err(names) => names
                .into_iter()
                .for_each(|name| *self.regions.entry(name.clone()).or_default() += 1),
        }
        version.into()
    }

    fn key(&mut self, key: &ExportedKey) {
        if let Some(known) = self.catalog.key(key.id) {
            let known = ExportedKey::of(known);
            // A key that is revoked on either side is revoked. Its creation time may be unknown on one side.
            let wanted = ExportedKey {
                revoked: known.revoked,
                created_unix: known.created_unix,
                ..key.clone()
            };
            self.compare("key", key.id.0, &known, &wanted);
            if key.revoked && !known.revoked && self.add("key", key.id.0, self.revoke(key)) {
                self.plan.revoked += 1;
            }
            return;
        }
        let named: Vec<Uuid> = match &key.kind {
            KeyKind::Client { tenant, functions } => {
                let functions = functions.iter().map(|id| id.0);
                functions.chain([tenant.0]).collect()
            }
            KeyKind::Worker { tenant, version } => vec![tenant.0, version.0],
            KeyKind::Admin(_) => Vec::new(),
        };
        // Skip a revoked key that refers to deleted records: it could grant no access here.
        let is_dangling = key.revoked && !self.references_exist(&key.kind);
        if is_dangling || named.iter().any(|id| self.absent.contains(id)) {
            return;
        }
        if self.add("key", key.id.0, self.create_key(key)) {
            self.plan.keys += 1;
        }
    }

    /// Whether all records that a key refers to exist.
    fn references_exist(&self, kind: &KeyKind) -> bool {
        let catalog = &self.catalog;
        match kind {
            KeyKind::Client { tenant, functions } => {
                let mut functions = functions.iter();
                catalog.tenant(*tenant).is_some()
                    && functions.all(|id| catalog.function(*id).is_some())
            }
            KeyKind::Worker { tenant, version } => {
                catalog.tenant(*tenant).is_some() && catalog.version(*version).is_some()
            }
            KeyKind::Admin(_) => true,
        }
    }

    fn create_key(&self, key: &ExportedKey) -> Vec<Command> {
        // A new key can only name functions that its tenant may call, but an existing one keeps naming those that are no longer
        // shared. Share them temporarily.
        let ended: Vec<(FunctionId, TenantId)> = match &key.kind {
            KeyKind::Client { tenant, functions } => {
                let functions = functions.iter().map(|id| (*id, *tenant));
                let ended = functions.filter(|(id, tenant)| {
                    self.catalog.function(*id).is_some() && !self.catalog.may_call(*tenant, *id)
                });
                ended.collect()
            }
            KeyKind::Worker { .. } | KeyKind::Admin(_) => Vec::new(),
        };
        let share = |shared| {
            let each = ended.iter();
            each.map(move |(function, tenant)| self.share(*function, *tenant, shared))
        };
        let mut group: Vec<Command> = share(true).collect();
        group.push(key.record(self.actor.clone()).into());
        group.extend(share(false));
        group
    }

    /// Tries a group of commands, and adds it to the plan. If the catalog rejects it, records a conflict and returns false.
    fn add(&mut self, noun: &str, id: Uuid, group: Vec<Command>) -> bool {
        let all = Command::All(group.clone());
        let text = match self.catalog.try_command(0, all) {
            Reply::Done => {
                self.steps.push(group);
                return true;
            }
            Reply::Conflict(text) => {
                let instead = match noun {
                    "tenant" => "rename that one with `pontoon tenant rename`, and import again",
                    _ => "import into a cluster that lacks that one",
                };
                format!("{text}: {instead}")
            }
            Reply::NotFound(text)
            | Reply::Invalid(text)
            | Reply::Refused(text)
            | Reply::Removed(text) => text,
            reply @ (Reply::Stale | Reply::Admitted { .. }) => reply.to_string(),
        };
        self.absent.insert(id);
        self.plan.conflicts.push(format!("{noun} {id}: {text}"));
        false
    }

    /// Adds a conflict for each field in which an existing record differs from the file.
    fn compare<T: Serialize>(&mut self, noun: &str, id: Uuid, known: &T, wanted: &T) {
        let fields = |record: &T| match serde_json::to_value(record) {
            Ok(Value::Object(fields)) => fields,
            _ => serde_json::Map::new(),
        };
        let known = fields(known);
        let wanted = fields(wanted);
        let names: BTreeSet<&String> = known.keys().chain(wanted.keys()).collect();
        for name in names {
            let here = known.get(name);
            let there = wanted.get(name);
            if here != there {
                let here = shown(here);
                let there = shown(there);
                let remedy = remedy(noun, name);
                self.plan.conflicts.push(format!(
                    "{noun} {id}: its {name} is {here} here and {there} in the file: {remedy}"
                ));
            }
        }
    }

    fn limit(&self, of: Limited, limit: Limit) -> Option<Command> {
        (limit != Limit::default()).then(|| Command::SetLimit {
            of,
            change: LimitChange::to(limit),
            actor: self.actor.clone(),
        })
    }

    fn share(&self, function: FunctionId, tenant: TenantId, shared: bool) -> Command {
        Command::SetShare {
            function,
            tenant,
            shared,
            actor: self.actor.clone(),
        }
    }

    fn revoke(&self, key: &ExportedKey) -> Vec<Command> {
        Command::revocation(key.id, Some(pontoon_net::clock::unix_ms()), &self.actor)
    }

    fn set_state(&self, id: VersionId, state: VersionState) -> Command {
        Command::ChangeVersion {
            id,
            fields: vec![VersionField::State(state)],
            actor: self.actor.clone(),
        }
    }
}

/// Formats a field's value for the text of a conflict.
fn shown(value: Option<&Value>) -> String {
    let Some(value) = value else {
        return "not set".to_owned();
    };
    let text = value.to_string();
    match text.char_indices().nth(VALUE_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// The advice for a field that differs.
fn remedy(noun: &str, field: &str) -> String {
    let verbs = match (noun, field) {
        ("tenant" | "function", "name") => "rename",
        ("tenant", "suspended") => "suspend` or `resume",
        ("tenant", "limit" | "user_limits") => "limit",
        ("tenant", "trusts" | "trust_rules" | "managing_trusts") => "trust` or `distrust",
        ("function", "weights") => "weigh",
        ("function", "aliases") => "alias",
        ("function", "shared_with") => "share` or `unshare",
        ("version", "name" | "limit" | "protect_ms" | "grace_ms" | "regions" | "state") => "set",
        ("version", "policy" | "packs" | "per_user" | "retries" | "no_ejection") => "set",
        ("key", "no_manage") => {
            return "set its `manage` with `pontoon apply`, and import again".to_owned();
        }
        _ => return "it can't be changed: import into a cluster that lacks this one".to_owned(),
    };
    format!("make it the same with `pontoon {noun} {verbs}`, and import again")
}
