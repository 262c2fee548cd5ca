//! Routing rules for new sessions: the weights of a function's versions, and the regions that a version may use.
//!
//! The catalog only stores the rules. The entry node applies them.

use super::command::{RegionPolicy, Reply, Version, VersionState};
use super::valid::ensure;
use super::{Catalog, Outcome};
use crate::format::ROUTES_FORMAT;
use pontoon_proto::id::{FunctionId, RegionId, VersionId};

/// Maximum weight: the smallest share is one in ten thousand.
pub const WEIGHT_MAX: u32 = 10_000;

/// Maximum number of a function's versions with weights. A rollout needs two, and experiments a few more.
pub const WEIGHTED_MAX: usize = 100;

/// Maximum number of regions that a version may list.
pub const POLICY_REGIONS_MAX: usize = 64;

impl Catalog {
    pub(super) fn set_weights(
        &mut self,
        index: u64,
        function: FunctionId,
        weights: Vec<(VersionId, u32)>,
        actor: &str,
    ) -> Outcome {
        self.in_format(ROUTES_FORMAT, "weights of versions need")?;
        if self.function(function).is_none() {
            return Err(Reply::NotFound(format!("there is no function {function}")));
        }
        self.weights_fit(function, &weights)?;
        if self.weights(function) == weights {
            return Ok(());
        }
        let what = if weights.is_empty() {
            format!("lift the weights of function {function}")
        } else {
            let text = weights.iter().map(|(id, weight)| format!("{id}={weight}"));
            let text = text.collect::<Vec<_>>().join(", ");
            format!("weigh the versions of function {function}: {text}")
        };
        self.log(index, actor, what);
        if weights.is_empty() {
            self.records.weights.remove(&function);
        } else {
            self.records.weights.insert(function, weights.into());
        }
        Ok(())
    }

    fn weights_fit(&self, function: FunctionId, weights: &[(VersionId, u32)]) -> Outcome {
        ensure(weights.len() <= WEIGHTED_MAX, || {
            let given = weights.len();
            format!("at most {WEIGHTED_MAX} versions of a function may have weights, not {given}")
        })?;
        let mut serves = weights.is_empty();
        for (place, &(id, weight)) in weights.iter().enumerate() {
            ensure(weight <= WEIGHT_MAX, || {
                format!("the weight of version {id} must be 0 to {WEIGHT_MAX}, not {weight}")
            })?;
            let seen = weights[..place].iter().any(|(other, _)| *other == id);
            ensure(!seen, || format!("version {id} has two weights: give one"))?;
            let version = self.version(id).filter(|one| one.function == function);
            let Some(version) = version else {
                return Err(Reply::NotFound(format!(
                    "function {function} has no version {id}"
                )));
            };
            serves |= weight > 0 && version.state == VersionState::Active;
        }
        ensure(serves, || {
            "no active version has a weight above 0: calls that name no version would fail; set a \
             weight, or remove all weights"
                .to_owned()
        })
    }

    pub(super) fn validate_regions(&self, version: &Version, regions: &RegionPolicy) -> Outcome {
        if let RegionPolicy::Only(regions) = regions {
            self.regions_fit(regions)?;
        }
        if version.regions == *regions {
            return Ok(());
        }
        self.keeps_name_region(version, regions)
    }

    fn regions_fit(&self, regions: &[RegionId]) -> Outcome {
        ensure((1..=POLICY_REGIONS_MAX).contains(&regions.len()), || {
            format!(
                "give 1 to {POLICY_REGIONS_MAX} regions, not {}",
                regions.len()
            )
        })?;
        for (place, &number) in regions.iter().enumerate() {
            let known = self.region(number).filter(|region| !region.is_removed);
            let Some(region) = known else {
                return Err(Reply::NotFound(format!("there is no region {number}")));
            };
            ensure(!regions[..place].contains(&number), || {
                format!("region {} is listed twice", region.name)
            })?;
        }
        Ok(())
    }

    pub(super) fn describe_regions(&self, region_policy: &RegionPolicy) -> String {
        let RegionPolicy::Only(regions) = region_policy else {
            let any = *region_policy == RegionPolicy::Any;
            let text = if any {
                "any region"
            } else {
                "the caller's region"
            };
            return text.to_owned();
        };
        let name = |number: &RegionId| match self.region(*number) {
            Some(region) => region.name.clone(),
            None => number.to_string(),
        };
        let names: Vec<_> = regions.iter().map(name).collect();
        format!("{} only", names.join(", "))
    }

    /// The weights of a function's versions. Empty if it has none.
    pub fn weights(&self, function: FunctionId) -> &[(VersionId, u32)] {
        self.records
            .weights
            .get(&function)
            .map_or(&[], AsRef::as_ref)
    }

    /// A version's weight for calls that name no version: 0 if it is unlisted, `None` if its function has no weights.
    pub fn weight(&self, function: FunctionId, version: VersionId) -> Option<u32> {
        let weights = self.weights(function);
        let own = weights.iter().find(|(id, _)| *id == version);
        let named = !weights.is_empty();
        named.then(|| own.map_or(0, |(_, weight)| *weight))
    }

    /// The regions in which a version's sessions may be opened.
    pub fn region_policy(&self, version: VersionId) -> &RegionPolicy {
        self.version(version)
            .map_or(&RegionPolicy::Any, |version| &version.regions)
    }
}
