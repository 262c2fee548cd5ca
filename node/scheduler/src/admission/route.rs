//! Chooses the version of a new session, and the regions in which it may run.
//!
//! Pure: the catalog and a random number are arguments. An open orders its versions once, and keeps that order for all attempts. Its
//! regions are looked up again for each attempt, so that policy changes apply while it waits. Regions are ranked by the
//! catalog's smoothed round trips from this node's region.

use pontoon_proto::id::{FunctionId, RegionId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{RegionPolicy, Version, VersionState};
use std::sync::Arc;

/// A region and a version with which an open may be tried.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    /// The region.
    pub region: RegionId,
    /// The version.
    pub version: Arc<Version>,
}

/// The versions that are eligible for calls that name none.
pub(crate) fn with_weight(
    catalog: &Catalog,
    function: FunctionId,
    versions: &[Arc<Version>],
) -> Arc<[Arc<Version>]> {
    let taken = |version: &&Arc<Version>| catalog.weight(function, version.id) != Some(0);
    versions.iter().filter(taken).cloned().collect()
}

/// Draws one of the versions with a probability proportional to its weight. `None` if none has a weight.
pub fn draw(
    catalog: &Catalog,
    function: FunctionId,
    versions: &[Arc<Version>],
    random: u64,
) -> Option<Arc<Version>> {
    let weight = |version: &Version| u64::from(catalog.weight(function, version.id).unwrap_or(0));
    let sum: u64 = versions.iter().map(|version| weight(version)).sum();
    // The high half of a product is a fraction of the sum, without a division's bias.
    let mut hit = ((u128::from(random) * u128::from(sum)) >> 64) as u64;
    for version in versions {
        match hit.checked_sub(weight(version)) {
            Some(beyond) => hit = beyond,
            None => return Some(version.clone()),
        }
    }
    None
}

/// All versions, in the order of repeated draws. Those without a weight come last.
pub(crate) fn draw_order(
    catalog: &Catalog,
    function: FunctionId,
    versions: &[Arc<Version>],
    mut random: impl FnMut() -> u64,
) -> Arc<[Arc<Version>]> {
    let mut rest = versions.to_vec();
    let mut order = Vec::with_capacity(rest.len());
    while let Some(drawn) = draw(catalog, function, &rest, random()) {
        rest.retain(|version| version.id != drawn.id);
        order.push(drawn);
    }
    order.into_iter().chain(rest).collect()
}

/// Whether new sessions may run on a version. It may have been deactivated since the call arrived.
pub(crate) fn is_active(catalog: &Catalog, version: VersionId) -> bool {
    let version = catalog.version(version);
    version.is_some_and(|version| version.state == VersionState::Active)
}

/// The regions and versions in which an open may be tried, best first. `own` is the region of this node; `regions` are those
/// with a group.
pub(crate) fn candidates(
    catalog: &Catalog,
    own: Option<RegionId>,
    regions: &[RegionId],
    versions: &[Arc<Version>],
) -> Vec<Candidate> {
    let nearest = own.and_then(|own| catalog.region(own));
    let nearest = nearest.map_or(&[][..], |own| &own.nearest);
    let distance = |region: RegionId| {
        if own == Some(region) {
            return 0;
        }
        let known = nearest.iter().position(|one| *one == region);
        known.map_or(usize::MAX, |place| place + 1)
    };
    let mut candidates = Vec::with_capacity(regions.len() * versions.len());
    for version in versions.iter().filter(|one| is_active(catalog, one.id)) {
        for &region in regions {
            let rank = match catalog.region_policy(version.id) {
                RegionPolicy::Any => Some(distance(region)),
                RegionPolicy::Home => (own == Some(region)).then_some(0),
                RegionPolicy::Only(list) => list.iter().position(|one| *one == region),
            };
            if let Some(rank) = rank {
                let version = version.clone();
                candidates.push((rank, Candidate { region, version }));
            }
        }
    }
    // The sort is stable, so versions keep their order within a region. Unmeasured regions are ordered by number.
    candidates.sort_by_key(|(rank, candidate)| (*rank, candidate.region));
    candidates
        .into_iter()
        .map(|(_, candidate)| candidate)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::format::FORMAT;
    use pontoon_proto::id::{NodeId, TenantId};
    use pontoon_raft::catalog::command::{Command, FirstVoter, Function, Region, Reply, Tenant};
    use pontoon_raft::machine::{Clock, Machine as _};
    use pontoon_raft::member::Survive;

    const FUNCTION: FunctionId = FunctionId(uuid::Uuid::from_u128(2));
    const OWN: Option<RegionId> = Some(RegionId(1));

    fn id(number: u128) -> VersionId {
        VersionId(uuid::Uuid::from_u128(number))
    }

    fn say(catalog: &mut Catalog, command: Command) {
        let reply = catalog.apply(1, Clock(1), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }

    /// A function with versions 1 and 2, and regions 1 to 3.
    fn catalog() -> Catalog {
        let mut catalog = Catalog::new();
        let tenant = TenantId(uuid::Uuid::from_u128(1));
        let actor = String::new;
        let version = |number| Command::CreateVersion(Version::new(id(number), FUNCTION, actor()));
        let first = FirstVoter {
            node: NodeId(1),
            data_epoch: 1,
        };
        let region = |number, name| {
            let number = RegionId(number);
            Command::AddRegion(Region::new(number, name, Survive::Region, vec![first]))
        };
        let format = FORMAT;
        for command in [
            Command::RaiseFormat { format },
            Command::CreateTenant(Tenant {
                id: tenant,
                name: "t".into(),
                actor: actor(),
            }),
            Command::CreateFunction(Function {
                id: FUNCTION,
                tenant,
                name: "f".into(),
                actor: actor(),
            }),
            version(1),
            version(2),
            region(1, "one"),
            region(2, "two"),
            region(3, "three"),
        ] {
            say(&mut catalog, command);
        }
        catalog
    }

    fn weigh(catalog: &mut Catalog, one: u32, two: u32) {
        let command = Command::SetWeights {
            function: FUNCTION,
            weights: vec![(id(1), one), (id(2), two)],
            actor: String::new(),
        };
        say(catalog, command);
    }

    fn region_policy(catalog: &mut Catalog, region_policy: RegionPolicy) {
        let command = Command::SetSpill {
            version: id(1),
            region_policy,
            actor: String::new(),
        };
        say(catalog, command);
    }

    fn versions(catalog: &Catalog) -> Arc<[Arc<Version>]> {
        catalog.versions_of(FUNCTION).cloned().collect()
    }

    fn regions(catalog: &Catalog, of: usize) -> Vec<u16> {
        let all = versions(catalog);
        let numbers = [1, 2, 3].map(RegionId);
        let candidates = candidates(catalog, OWN, &numbers, &all[..of]);
        candidates
            .iter()
            .map(|candidate| candidate.region.0)
            .collect()
    }

    #[test]
    fn each_version_gets_its_share_and_one_of_weight_zero_gets_nothing() {
        let mut catalog = catalog();
        let all = versions(&catalog);
        let chosen =
            |catalog: &Catalog, random| draw(catalog, FUNCTION, &all, random).map(|one| one.id);
        assert_eq!(with_weight(&catalog, FUNCTION, &all).len(), 2);
        assert_eq!(chosen(&catalog, 7), None);
        weigh(&mut catalog, 95, 5);
        let steps = (0..1_000).map(|step| step * (u64::MAX / 1_000) + u64::MAX / 2_000);
        let of_second = steps.filter(|random| chosen(&catalog, *random) == Some(id(2)));
        assert_eq!(of_second.count(), 50);
        weigh(&mut catalog, 0, 100);
        assert_eq!(chosen(&catalog, 0), Some(id(2)));
        assert_eq!(chosen(&catalog, u64::MAX), Some(id(2)));
        assert_eq!(with_weight(&catalog, FUNCTION, &all)[..], all[1..]);
    }

    #[test]
    fn regions_are_tried_by_measured_distance_and_by_number_where_there_is_none() {
        let mut catalog = catalog();
        assert_eq!(regions(&catalog, 1), [1, 2, 3]);
        let nearest = Command::SetNearest {
            region: RegionId(1),
            nearest: vec![RegionId(3), RegionId(2)],
        };
        say(&mut catalog, nearest);
        assert_eq!(regions(&catalog, 1), [1, 3, 2]);
    }

    #[test]
    fn version_is_tried_only_in_its_allowed_regions() {
        let mut catalog = catalog();
        region_policy(&mut catalog, RegionPolicy::Home);
        assert_eq!(regions(&catalog, 1), [1]);
        // The other version may live anywhere.
        assert_eq!(regions(&catalog, 2), [1, 1, 2, 3]);
        region_policy(
            &mut catalog,
            RegionPolicy::Only(vec![RegionId(3), RegionId(1)]),
        );
        assert_eq!(regions(&catalog, 1), [3, 1]);
    }
}
