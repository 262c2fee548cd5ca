//! Locks a function's session names to one region, and moves or releases that lock.
//!
//! One directory can keep names unique; several could not without a round trip to all of them. So the first named call locks its
//! function to a region, whose directory has the claims of all its names (H-43).
//!
//! Before format 9, the sessions live in that region too. The lock is then released after its directory has confirmed that it has no
//! names of the function, and that it rejects those of this lock from then on.

use super::command::{RegionPolicy, Reply, Version, VersionState};
use super::recovery::FOUNDED;
use super::{Catalog, Outcome};
use crate::format::{ACCESS_FORMAT, CLAIMS_FORMAT, ISOLATION_FORMAT};
use pontoon_proto::id::{FunctionId, RegionId, VersionId};
use serde::{Deserialize, Serialize};

/// The last lock of a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRegion {
    /// The region.
    pub region: RegionId,
    /// Higher than that of every earlier lock. It starts from the wall clock, so that this holds after a recovery too.
    pub epoch: u64,
    released: bool,
}

impl Catalog {
    pub(super) fn lock_names(&mut self, function: FunctionId, unix_ms: u64) -> Outcome {
        self.in_format(ACCESS_FORMAT, "named sessions need")?;
        if self.name_region(function).is_some() {
            return Ok(());
        }
        let Some(region) = self.only_region(function) else {
            return Err(Reply::Refused(format!(
                "sessions of function {function} may live in several regions"
            )));
        };
        self.lock(function, region, unix_ms);
        Ok(())
    }

    pub(super) fn move_names(
        &mut self,
        function: FunctionId,
        retired: Option<u64>,
        region: RegionId,
        unix_ms: u64,
    ) -> Outcome {
        self.in_format(ISOLATION_FORMAT, "named sessions in several regions need")?;
        let current = self.name_region(function);
        if current.is_some_and(|lock| Some(lock.epoch) != retired) {
            return Ok(());
        }
        if !self.name_regions(function).contains(&region) {
            return Err(Reply::Refused(format!(
                "not all versions of function {function} may run in that region"
            )));
        }
        self.lock(function, region, unix_ms);
        Ok(())
    }

    fn lock(&mut self, function: FunctionId, region: RegionId, unix_ms: u64) {
        let locks = &mut self.records.name_regions;
        let epoch = locks
            .get(&function)
            .map_or(0, |last| last.epoch.saturating_add(1))
            .max(unix_ms);
        locks.insert(
            function,
            NameRegion {
                region,
                epoch,
                released: false,
            },
        );
    }

    pub(super) fn unlock_names(&mut self, function: FunctionId, epoch: u64) -> Outcome {
        self.in_format(ACCESS_FORMAT, "named sessions need")?;
        if let Some(lock) = self.records.name_regions.get_mut(&function) {
            lock.released |= lock.epoch == epoch;
        }
        Ok(())
    }

    /// Rejects regions for a version that may exclude the region of its function's named sessions.
    pub(super) fn keeps_name_region(
        &self,
        version: &Version,
        region_policy: &RegionPolicy,
    ) -> Outcome {
        let applies = !version.is_stateless() && self.format() < CLAIMS_FORMAT;
        let Some(lock) = self.name_region(version.function).filter(|_| applies) else {
            return Ok(());
        };
        match region_policy {
            RegionPolicy::Any => Ok(()),
            RegionPolicy::Only(regions) if regions.contains(&lock.region) => Ok(()),
            RegionPolicy::Only(_) | RegionPolicy::Home => Err(Reply::Refused(format!(
                "this function has named sessions in region {}: include that region, or end them first (`pontoon session list`)",
                self.region(lock.region).map_or("", |region| &region.name)
            ))),
        }
    }

    /// Starts a new epoch for the names of a recovered region, whose directory may have lost claims.
    pub(super) fn renew_names(&mut self, region: RegionId) {
        let locks = self.records.name_regions.clone();
        for (function, lock) in locks {
            if self.format() >= CLAIMS_FORMAT && lock.region == region && !lock.released {
                self.lock(function, region, 0);
            }
        }
    }

    /// Whether named sessions may exist without a claim, because a region was removed, or a group was recovered.
    pub fn may_have_lost_claims(&self) -> bool {
        let is_changed = self
            .all_regions()
            .any(|region| region.is_removed || region.generation > FOUNDED);
        self.regions().nth(1).is_some()
            && (is_changed || self.generations().last() > Some(&FOUNDED))
    }

    /// The region to which a function's named sessions are locked.
    pub fn name_region(&self, function: FunctionId) -> Option<NameRegion> {
        let lock = self.records.name_regions.get(&function)?;
        let exists = self
            .region(lock.region)
            .is_some_and(|region| !region.is_removed);
        (exists && !lock.released).then_some(*lock)
    }

    /// The active versions of a function that have sessions.
    pub fn session_versions(&self, function: FunctionId) -> impl Iterator<Item = VersionId> {
        self.versions_of(function)
            .filter(|one| one.state == VersionState::Active && !self.stateless(one.id))
            .map(|one| one.id)
    }

    /// The regions that can hold a function's names. Before format 9, all its active versions with sessions must allow them.
    pub(super) fn name_regions(&self, function: FunctionId) -> Vec<RegionId> {
        if self.format() >= CLAIMS_FORMAT {
            return self.regions().map(|region| region.number).collect();
        }
        if let Some(only) = self.only_region(function) {
            return vec![only];
        }
        if self.format() < ISOLATION_FORMAT || self.session_versions(function).next().is_none() {
            return Vec::new();
        }
        let is_common = |region: &RegionId| {
            self.session_versions(function)
                .all(|version| match self.region_policy(version) {
                    RegionPolicy::Any => true,
                    RegionPolicy::Only(regions) => regions.contains(region),
                    RegionPolicy::Home => false,
                })
        };
        let regions = self.regions().map(|region| region.number);
        regions.filter(is_common).collect()
    }

    /// The region of a function, if all its active versions with sessions are limited to the same one or the cluster has no other.
    pub(super) fn only_region(&self, function: FunctionId) -> Option<RegionId> {
        let mut all = self.regions().map(|region| region.number);
        let of_cluster = all.next().filter(|_| all.next().is_none());
        let versions = self.session_versions(function);
        let mut regions = versions.map(|version| match self.region_policy(version) {
            RegionPolicy::Only(regions) if regions.len() == 1 => Some(regions[0]),
            _ => of_cluster,
        });
        let first = regions.next()??;
        regions.all(|region| region == Some(first)).then_some(first)
    }
}
