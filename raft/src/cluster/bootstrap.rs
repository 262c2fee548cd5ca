//! Cluster bootstrap: derives the catalog's initial voters and the initial regions from the list of initial members, and
//! proposes the first format and those regions to the catalog.

use super::replica::DesiredGroup;
use super::{Inner, Member, StartError};
use crate::catalog::command::{Command, FirstVoter, Region, Reply};
use crate::catalog::recovery::FOUNDED;
use crate::maps::SortedMap;
use crate::member::{Survive, TimingProfile};
use crate::placement::{self, NodeLocation};
use pontoon_proto::format::MIN_SERVED_FORMAT;
use pontoon_proto::id::{GroupId, RegionId};
use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

/// Timeout of a proposal, after which it is retried.
const WITHIN: Duration = Duration::from_secs(5);

/// Interval at which a node checks whether it leads.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The locations of the initial members.
pub(super) fn places(members: &[Member]) -> Result<Vec<NodeLocation>, StartError> {
    let mut numbers: Vec<&str> = Vec::new();
    let mut places = Vec::new();
    for member in members {
        let known = numbers.iter().position(|name| *name == member.region);
        let number = known.unwrap_or(numbers.len());
        if known.is_none() {
            numbers.push(&member.region);
        }
        let region = u16::try_from(number + 1)
            .map(RegionId)
            .unwrap_or(RegionId(u16::MAX));
        if region > RegionId::MAX {
            return Err(StartError::Members("has more than 4095 regions".into()));
        }
        places.push(NodeLocation {
            node: member.node,
            region,
        });
    }
    if places.is_empty() {
        return Err(StartError::Members("is empty".into()));
    }
    Ok(places)
}

/// The desired catalog group. Only the first generation has initial voters: a recovery has already initialized a later one.
pub(super) fn catalog(
    initial_members: &[NodeLocation],
    survive: Survive,
    generation: u64,
) -> DesiredGroup {
    let placement = placement::desired(None, survive, initial_members, &BTreeSet::new(), &[]);
    let born = generation > FOUNDED;
    DesiredGroup {
        id: GroupId::Catalog,
        generation,
        campaigns_first: placement.voters.first().copied(),
        voters: if born {
            Vec::new()
        } else {
            in_first_data_epoch(placement)
        },
        seeded: born,
        profile: TimingProfile::Wan,
        shown_from: 0,
    }
}

/// Initial voters are always in their first data epoch: a node that lost its data directory is not one.
fn in_first_data_epoch(placement: placement::Placement) -> Vec<FirstVoter> {
    let first = |node| FirstVoter {
        node,
        data_epoch: 1,
    };
    placement.voters.into_iter().map(first).collect()
}

/// The regions of the initial members, with their groups' initial voters.
fn first_regions(members: &[Member], survive: Survive) -> Vec<Region> {
    let places = places(members).unwrap_or_default();
    let mut regions = SortedMap::default();
    for (member, place) in members.iter().zip(&places) {
        regions.get_or_insert_with(place.region, || {
            let placement =
                placement::desired(Some(place.region), survive, &places, &BTreeSet::new(), &[]);
            Region::new(
                place.region,
                &member.region,
                survive,
                in_first_data_epoch(placement),
            )
        });
    }
    regions.values().cloned().collect()
}

/// Retry delay after the catalog has rejected a region. Only an operator can fix that.
const REFUSED: Duration = Duration::from_secs(30);

/// Adds the initial regions to the catalog while this node leads it, until all exist. A rejection is logged once, and retried
/// periodically.
pub(super) async fn run(inner: Weak<Inner>) {
    let mut refused: SortedMap<RegionId, Reply> = SortedMap::default();
    loop {
        let Some(inner) = inner.upgrade() else { return };
        let state = inner.catalog.state();
        let mut unborn = first_regions(&inner.options.members, inner.options.survive);
        unborn.retain(|region| state.region(region.number).is_none());
        if unborn.is_empty() {
            return;
        }
        let mut was_refused = false;
        if inner.catalog.leads() {
            if !state.can_serve() {
                // No directory starts below this format, and the autopilot raises it only after a node has registered.
                let format = MIN_SERVED_FORMAT;
                let raised = inner
                    .catalog
                    .propose(Command::RaiseFormat { format }, WITHIN);
                let _or_by_autopilot = raised.await;
            }
            for region in unborn {
                let name = region.name.clone();
                let number = region.number;
                let command = Command::AddRegion(region);
                match inner.catalog.propose(command, WITHIN).await {
                    Ok(proposed) if proposed.reply == Reply::Done => {
                        tracing::info!(region = name, "region created");
                    }
                    Ok(proposed) => {
                        was_refused = true;
                        let before = refused.insert(number, proposed.reply.clone());
                        if before.as_ref() != Some(&proposed.reply) {
                            tracing::error!(region = name, answer = %proposed.reply, "the catalog rejected the region");
                        }
                    }
                    Err(error) => {
                        tracing::info!(region = name, %error, "cannot create the region yet")
                    }
                }
            }
        }
        let mut changed = inner.catalog.changed();
        drop(inner);
        if was_refused {
            // A rejected proposal is an entry too, so waiting for a change would spin.
            tokio::time::sleep(REFUSED).await;
            continue;
        }
        // Poll as well: this node may become the leader without a change.
        tokio::time::timeout(CHECK_INTERVAL, changed.changed())
            .await
            .ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::NodeId;

    fn members(regions: &[&str]) -> Vec<Member> {
        (1..)
            .zip(regions)
            .map(|(number, region)| Member {
                node: NodeId(number),
                name: format!("{region}-{number}"),
                region: (*region).into(),
            })
            .collect()
    }

    #[test]
    fn regions_are_numbered_by_first_appearance() {
        let members = members(&["us-east", "us-west", "us-east", "eu-central"]);
        let regions = first_regions(&members, Survive::Region);
        let names: Vec<_> = regions
            .iter()
            .map(|region| (region.number.0, region.name.as_str()))
            .collect();
        assert_eq!(names, [(1, "us-east"), (2, "us-west"), (3, "eu-central")]);
        assert!(regions.iter().all(|region| region.voters.len() == 3));
    }

    #[test]
    fn h_3_every_node_computes_the_same_first_voters() {
        let members = members(&["a", "b", "c"]);
        assert_eq!(
            first_regions(&members, Survive::Region),
            first_regions(&members, Survive::Region)
        );
        assert!(places(&[]).is_err());
    }
}
