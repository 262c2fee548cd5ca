//! The state machine of the cluster-wide catalog: tenants, keys, functions, versions, regions and nodes.
//!
//! The catalog is small, rarely written, and read from memory on every call. Keys are revoked but never deleted, so that
//! importing an old export can't revive one. Removed nodes and regions are only marked, so that no number is assigned twice.
//! This file has the state and its queries. Each kind of record has its writes in its own file.
//!
//! References between nodes and regions are not enforced: at the first boot, a region and its nodes register in any order.

pub mod acme;
mod alias;
mod allow;
mod audit;
mod check;
pub mod command;
mod delete;
mod entities;
mod function;
mod image;
mod interface;
mod key;
mod limit;
mod model_index;
mod models;
mod name_region;
mod node;
mod parts;
mod public;
pub mod recovery;
mod region;
mod reply;
mod resource;
pub mod route;
mod settings;
mod share;
mod split;
mod tenant;
mod token_secret;
mod trust;
mod trust_rules;
mod user_header;
mod user_limit;
mod valid;
mod version;

#[cfg(test)]
mod tests;

use audit::AuditWithOrigin;

pub use allow::{INFERENCE, rule_covers, validate_rules};
pub use audit::Audit;
pub use limit::LIMITS_MAX;
pub use models::{Claim, Model, ModelList, Models, base_name, is_model_name, list_has};
pub use name_region::NameRegion;
pub use public::public_hash;
pub use resource::{Resource, is_scope_claim};
pub use settings::Settings;
pub use share::GUESTS_MAX;
pub use trust::PARTIES_MAX;
pub use trust_rules::JWKS_MAX;
pub use valid::SPAN_MS_MAX;

use crate::machine::{Clock, Machine};
use crate::maps::{ByOwner, SortedMap};
use command::{
    Command, Effect, Function, Incarnation, Key, Limit, Node, Origin, Region, Reply, Skipped,
    Tenant, TokenSecret, Trust, TrustedParty, UserLimits, Version,
};
use imbl::{OrdMap, OrdSet};
use pontoon_proto::id::{FunctionId, KeyId, NodeId, RegionId, TenantId, VersionId};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

/// The catalog's replicated state.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    records: Records,
    indexes: Indexes,
    /// The origin of the command that is being applied. `None` between commands.
    origin: Option<Arc<Origin>>,
}

/// The state that snapshots and the state hash cover. `image` serializes it.
///
/// The fields that serde skips belong to later formats. `image` appends them once their format is in use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Records {
    clock: Clock,
    tenants: OrdMap<TenantId, Arc<Tenant>>,
    keys: OrdMap<KeyId, Arc<Key>>,
    functions: OrdMap<FunctionId, Arc<Function>>,
    versions: OrdMap<VersionId, Arc<Version>>,
    regions: SortedMap<RegionId, Arc<Region>>,
    nodes: SortedMap<NodeId, Arc<Node>>,
    settings: Settings,
    audit: Arc<VecDeque<Arc<Audit>>>,
    /// Only limits other than the default.
    #[serde(skip)]
    tenant_limits: OrdMap<TenantId, Limit>,
    #[serde(skip)]
    suspended: OrdSet<TenantId>,
    /// Never empty for a tenant.
    #[serde(skip)]
    user_limits: OrdMap<TenantId, UserLimits>,
    /// Only of functions whose versions have weights.
    #[serde(skip)]
    weights: OrdMap<FunctionId, Arc<[(VersionId, u32)]>>,
    /// The guest tenants of each shared function.
    #[serde(skip)]
    shares: ByOwner<FunctionId, (), TenantId>,
    /// Sorted, and never empty.
    #[serde(skip)]
    aliases: OrdMap<FunctionId, Arc<[String]>>,
    #[serde(skip)]
    name_regions: OrdMap<FunctionId, NameRegion>,
    /// The log index at which a function was created.
    #[serde(skip)]
    function_epochs: OrdMap<FunctionId, u64>,
    /// The reports of the workers of each version with `--models`.
    #[serde(skip)]
    models: OrdMap<VersionId, Arc<Models>>,
    #[serde(skip)]
    parties: OrdMap<TrustedParty, Arc<Trust>>,
    /// The audit entries after those in `audit`.
    #[serde(skip)]
    dated: Arc<VecDeque<Arc<AuditWithOrigin>>>,
    /// The generations that recoveries have started.
    #[serde(skip)]
    generations: OrdSet<u64>,
    /// The highest number of each kind that a recovery has skipped.
    #[serde(skip)]
    skipped: OrdMap<Skipped, u64>,
    #[serde(skip)]
    incarnation: Option<Incarnation>,
    /// With its number.
    #[serde(skip)]
    token_secret: Option<(u64, TokenSecret)>,
    #[serde(skip)]
    acme: Arc<acme::Acme>,
}

/// Lookup tables that are derived from the records.
#[derive(Clone, Debug, Default, PartialEq)]
struct Indexes {
    tenant_by_name: OrdMap<String, TenantId>,
    key_by_hash: OrdMap<[u8; 32], KeyId>,
    functions_of: ByOwner<TenantId, (), FunctionId>,
    versions_of: ByOwner<FunctionId, (), VersionId>,
    limited_versions: OrdSet<VersionId>,
    /// Names and aliases, by the function's own tenant.
    function_by_name: OrdSet<(TenantId, String, FunctionId)>,
    shared_with: ByOwner<TenantId, (), FunctionId>,
    /// The trusts whose audience is a URL, by its address.
    resources: OrdSet<(String, TrustedParty)>,
    /// Without the revoked ones.
    public_keys: ByOwner<FunctionId, (), KeyId>,
    /// The unrevoked keys that name each tenant, function or version.
    keys_of: OrdSet<(command::Entity, KeyId)>,
    /// Names in lower case, by the function's own tenant.
    function_by_label: OrdSet<(TenantId, String, FunctionId)>,
    models: model_index::ModelIndex,
}

impl Indexes {
    fn of(records: &Records) -> Indexes {
        Indexes {
            tenant_by_name: records
                .tenants
                .values()
                .map(|one| (one.name.clone(), one.id))
                .collect(),
            key_by_hash: records
                .keys
                .values()
                .map(|one| (one.hash, one.id))
                .collect(),
            functions_of: records
                .functions
                .values()
                .map(|one| (one.tenant, (), one.id))
                .collect(),
            versions_of: records
                .versions
                .values()
                .map(|one| (one.function, (), one.id))
                .collect(),
            limited_versions: records
                .versions
                .values()
                .filter(|one| one.limit != Limit::default())
                .map(|one| one.id)
                .collect(),
            function_by_name: records
                .functions
                .values()
                .flat_map(|one| records.name_entries(one))
                .collect(),
            shared_with: records
                .shares
                .iter()
                .map(|(function, (), guest)| (guest, (), function))
                .collect(),
            resources: records
                .parties
                .keys()
                .filter_map(resource::index_entry)
                .collect(),
            public_keys: records
                .keys
                .values()
                .filter_map(|key| key.public_entry())
                .collect(),
            keys_of: records
                .keys
                .values()
                .flat_map(|key| key.dependencies())
                .collect(),
            function_by_label: records
                .functions
                .values()
                .map(|one| one.label_entry())
                .collect(),
            models: model_index::ModelIndex::of(records),
        }
    }
}

/// The result of an admin write. The error is the reply that rejects it.
type Outcome = Result<(), Reply>;

impl Machine for Catalog {
    type Command = Command;
    type Reply = Reply;
    type Effect = Effect;

    const KIND: u8 = 2;

    fn clock(&self) -> Clock {
        self.records.clock
    }

    fn apply(
        &mut self,
        index: u64,
        now: Clock,
        command: Command,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        self.records.clock = self.records.clock.advanced_to(now);
        let outcome = match command {
            Command::CreateTenant(tenant) => self.create_tenant(index, tenant),
            Command::AddKey(key) => self.add_key(index, &key.0),
            Command::ChangeKey { id, fields, actor } => self.change_key(index, id, fields, &actor),
            Command::RevokeKey { id, actor } => self.revoke_key(index, id, &actor, effects),
            Command::CreateFunction(function) => self.create_function(index, function),
            Command::AddVersion(version) => self.add_version(index, &version.0),
            Command::ChangeVersion { id, fields, actor } => {
                self.change_version(index, id, fields, &actor)
            }
            Command::ChangeTrust {
                party,
                fields,
                actor,
            } => self.change_trust(index, &party, fields, &actor),
            Command::SetSuspended {
                tenant,
                suspended,
                actor,
            } => self.set_suspended(index, tenant, suspended, &actor),
            Command::AddRegion(region) => self.add_region(index, region, effects),
            Command::PutNode(node) => self.put_node(node, effects),
            Command::Tick => Ok(()),
            Command::AdmitNode(admission) => {
                return self
                    .admit_node(index, admission, effects)
                    .unwrap_or_else(|refused| refused);
            }
            Command::MarkNode { node, dead } => self.mark_node(index, node, dead, effects),
            Command::RemoveNode { node, actor } => self.remove_node(index, node, &actor, effects),
            Command::SetSurvive {
                region,
                survive,
                actor,
            } => self.set_survive(index, region, survive, &actor, effects),
            Command::SetPace { group, profile } => self.set_profile(index, group, profile, effects),
            Command::SetNearest { region, nearest } => {
                self.set_nearest(index, region, nearest, effects)
            }
            Command::RecoverRegion {
                region,
                generation,
                seed,
                actor,
            } => self.recover_region(index, region, generation, seed, &actor, effects),
            Command::RemoveRegion { region, actor } => {
                self.remove_region(index, region, &actor, effects)
            }
            Command::SetAutopilot { on, actor } => self.set_autopilot(index, on, &actor),
            Command::RaiseFormat { format } => self.raise_format(index, format),
            Command::Note { what } => {
                self.log(index, "autopilot", what);
                Ok(())
            }
            Command::SetLimit { of, change, actor } => self.set_limit(index, of, change, &actor),
            Command::SetWeights {
                function,
                weights,
                actor,
            } => self.set_weights(index, function, weights, &actor),
            Command::Record { what, actor } => self.record(index, what, &actor),
            Command::SetShare {
                function,
                tenant,
                shared,
                actor,
            } => self.set_share(index, function, tenant, shared, &actor),
            Command::All(commands) => return self.all(index, now, commands, effects),
            Command::Recover(recovery) => self.recover(index, recovery),
            Command::By { origin, command } => {
                return self
                    .by(index, now, origin, *command, effects)
                    .unwrap_or_else(|refused| refused);
            }
            Command::KeyTimes(times) => self.set_key_times(times),
            Command::Rename {
                entity,
                name,
                actor,
            } => self.rename(index, entity, name, &actor),
            Command::Delete { entity, actor } => self.delete(index, entity, &actor),
            Command::SetTrust {
                party,
                tenant,
                trusted,
                actor,
            } => self.set_trust(index, party, tenant, trusted, &actor),
            Command::SetIncarnation(incarnation) => self.set_incarnation(incarnation),
            Command::SetAlias {
                function,
                alias,
                present,
                actor,
            } => self.set_alias(index, function, alias, present, &actor),
            Command::LockNames { function, unix_ms } => self.lock_names(function, unix_ms),
            Command::UnlockNames { function, epoch } => self.unlock_names(function, epoch),
            Command::MoveNames {
                function,
                retired,
                region,
                unix_ms,
            } => self.move_names(function, retired, region, unix_ms),
            Command::ListModels {
                version,
                worker,
                list,
                gone,
            } => self.list_models(version, worker, list, &gone),
            Command::RetireModels {
                version,
                gone,
                unix,
            } => self.retire_models(version, &gone, unix),
            Command::ForgetModel {
                version,
                model,
                actor,
            } => self.forget_model(index, version, &model, &actor),
            Command::Acme { host, step } => self.acme_step(host, step),
            Command::SetTokenSecret { secret, rotated_by } => {
                self.set_token_secret(index, secret, rotated_by.as_deref())
            }
            Command::SetUserLimit {
                tenant,
                subject,
                change,
                actor,
            } => self.set_user_limit(index, tenant, subject, change, &actor),
            part => self.apply_part(index, part),
        };
        outcome.err().unwrap_or(Reply::Done)
    }

    fn withdraws_access(command: &Command) -> bool {
        match command {
            Command::All(commands) => commands.iter().any(Self::withdraws_access),
            Command::By { command, .. } => Self::withdraws_access(command),
            _ => matches!(
                command,
                Command::RevokeKey { .. }
                    | Command::Delete { .. }
                    | Command::ChangeKey { .. }
                    | Command::ChangeTrust { .. }
                    | Command::ChangeVersion { .. }
                    | Command::SetSuspended { .. }
                    | Command::Set { .. }
                    | Command::SetAllow { .. }
                    | Command::SetShare { .. }
                    | Command::SetTokenSecret { .. }
                    | Command::SetTrust { .. }
                    | Command::SetTrustManage { .. }
                    | Command::SetTrustRules { .. }
            ),
        }
    }

    fn initial_checksum(&self) -> u32 {
        let mut checksum = 0;
        let mut add = |bytes: &[u8]| checksum = crc32c::crc32c_append(checksum, bytes);
        for key in self.keys() {
            add(&key.hash);
            add(&[u8::from(key.revoked)]);
        }
        self.tenants().for_each(|tenant| add(&tenant.id.to_bytes()));
        self.functions()
            .for_each(|function| add(&function.id.to_bytes()));
        self.versions()
            .for_each(|version| add(&version.id.to_bytes()));
        checksum
    }

    fn next_due(&self) -> Option<Clock> {
        None
    }

    fn tick() -> Command {
        Command::Tick
    }

    fn check(&self) -> Result<(), String> {
        check::check(self)
    }
}

impl Catalog {
    /// An empty catalog.
    pub fn new() -> Catalog {
        Catalog::default()
    }

    /// A tenant by its id.
    pub fn tenant(&self, id: TenantId) -> Option<&Arc<Tenant>> {
        self.records.tenants.get(&id)
    }

    /// A tenant by its unique name.
    pub fn tenant_by_name(&self, name: &str) -> Option<&Arc<Tenant>> {
        self.tenant(*self.indexes.tenant_by_name.get(name)?)
    }

    /// All tenants, in id order.
    pub fn tenants(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.records.tenants.values()
    }

    /// The tenants after an id, for paging.
    pub fn tenants_after(&self, id: Option<TenantId>) -> impl Iterator<Item = &Arc<Tenant>> {
        after(&self.records.tenants, id)
    }

    /// A key by its id.
    pub fn key(&self, id: KeyId) -> Option<&Arc<Key>> {
        self.records.keys.get(&id)
    }

    /// A key by the SHA-256 of its secret. Also returns revoked and expired keys: the caller must validate it.
    pub fn key_by_hash(&self, hash: &[u8; 32]) -> Option<&Arc<Key>> {
        self.key(*self.indexes.key_by_hash.get(hash)?)
    }

    /// All keys, in id order.
    pub fn keys(&self) -> impl Iterator<Item = &Arc<Key>> {
        self.records.keys.values()
    }

    /// The keys after an id, for paging.
    pub fn keys_after(&self, id: Option<KeyId>) -> impl Iterator<Item = &Arc<Key>> {
        after(&self.records.keys, id)
    }

    /// A function by its id.
    pub fn function(&self, id: FunctionId) -> Option<&Arc<Function>> {
        self.records.functions.get(&id)
    }

    /// All functions, in id order.
    pub fn functions(&self) -> impl Iterator<Item = &Arc<Function>> {
        self.records.functions.values()
    }

    /// The functions after an id, for paging.
    pub fn functions_after(&self, id: Option<FunctionId>) -> impl Iterator<Item = &Arc<Function>> {
        after(&self.records.functions, id)
    }

    /// The functions of a tenant, in id order.
    pub fn functions_of(&self, tenant: TenantId) -> impl Iterator<Item = &Arc<Function>> {
        let functions = self.indexes.functions_of.of(tenant);
        functions.filter_map(|(_, id)| self.function(id))
    }

    /// A version by its id.
    pub fn version(&self, id: VersionId) -> Option<&Arc<Version>> {
        self.records.versions.get(&id)
    }

    /// All versions, in id order.
    pub fn versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.records.versions.values()
    }

    /// The versions after an id, for paging.
    pub fn versions_after(&self, id: Option<VersionId>) -> impl Iterator<Item = &Arc<Version>> {
        after(&self.records.versions, id)
    }

    /// The versions of a function, active or not, in id order.
    pub fn versions_of(&self, function: FunctionId) -> impl Iterator<Item = &Arc<Version>> {
        let versions = self.indexes.versions_of.of(function);
        versions.filter_map(|(_, id)| self.version(id))
    }

    /// A region by its number, even if it was removed.
    pub fn region(&self, number: RegionId) -> Option<&Arc<Region>> {
        self.records.regions.get(&number)
    }

    /// A region by its unique name. A scan is enough: regions are few, because each node replicates every directory.
    pub fn region_by_name(&self, name: &str) -> Option<&Arc<Region>> {
        self.regions().find(|region| region.name == name)
    }

    /// All regions except removed ones, by number.
    pub fn regions(&self) -> impl Iterator<Item = &Arc<Region>> {
        self.records
            .regions
            .values()
            .filter(|region| !region.is_removed)
    }

    /// All regions, removed ones included, by number.
    pub fn all_regions(&self) -> impl Iterator<Item = &Arc<Region>> {
        self.records.regions.values()
    }

    /// A node by its number, even if it was removed.
    pub fn node(&self, id: NodeId) -> Option<&Arc<Node>> {
        self.records.nodes.get(&id)
    }

    /// A node by its unique name. Scans all members.
    pub fn node_by_name(&self, name: &str) -> Option<&Arc<Node>> {
        self.members().find(|node| node.name == name)
    }

    /// All nodes, removed ones included, by number; see [`Self::members`].
    pub fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.records.nodes.values()
    }

    /// Applies commands atomically: if one is rejected, all are rolled back.
    fn all(
        &mut self,
        index: u64,
        now: Clock,
        commands: Vec<Command>,
        effects: &mut Vec<Effect>,
    ) -> Reply {
        let before = self.clone();
        let effect_count = effects.len();
        for command in commands {
            let reply = self.apply(index, now, command, effects);
            if reply != Reply::Done {
                *self = before;
                effects.truncate(effect_count);
                return reply;
            }
        }
        Reply::Done
    }
}

fn after<K: Ord + Clone, V: Clone>(map: &OrdMap<K, V>, key: Option<K>) -> impl Iterator<Item = &V> {
    let from = key.map_or(Bound::Unbounded, Bound::Excluded);
    map.range((from, Bound::Unbounded)).map(|(_, value)| value)
}
