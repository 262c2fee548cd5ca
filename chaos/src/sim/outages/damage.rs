//! Damages the end of one node's catalog log. The files must be kept, and the earlier keys must work again: from the other nodes, or
//! after the recovery that the sole voter asks for (O-DMG-1). Sessions must open again after the operating guide's last step.

use super::is_sole_voter;
use crate::sim::probe::{Probe, RECOVERED_WITHIN};
use pontoon_raft::store::memory::Held;
use pontoon_sim::secs;
use std::collections::BTreeSet;

pub(super) async fn check(probe: &Probe<'_>) {
    let Probe {
        world,
        random,
        nodes,
        ..
    } = probe;
    world.count("runs with a damaged catalog");
    let node = random.pick(nodes);
    probe.create_keys(node, 8).await;
    world.sim.advance(secs(2)).await;
    let groups = node.groups().expect("it runs");
    let status = groups.catalog().status();
    let is_sole_in_directory = groups
        .regions()
        .into_iter()
        .any(|(_, group)| is_sole_voter(&group.status()));
    drop(groups);
    node.kill();
    let disk = node.disk();
    let loses_writes = random.percent(50);
    if loses_writes {
        world.trace(format_args!("{} loses its last writes", node.name));
        // The latest writes may all be a directory's.
        for syncs in 4 + random.below(3).. {
            if !disk.forget(syncs) || disk.holds(0, status.last_log) == Held::Nothing {
                break;
            }
        }
    } else {
        world.trace(format_args!("a bit flips at {}", node.name));
        disk.flip(0, disk.count(0) - 1 - random.below(3), &mut |end| {
            random.below(end)
        });
    }
    let values = disk.count(0);
    node.start();
    world.sim.advance(secs(5)).await;

    if !node
        .directory()
        .join("damaged-catalog-1-0/snapshots/group-0")
        .is_dir()
    {
        return world.fail("damage", "the damaged catalog was not set aside");
    }
    if is_sole_voter(&status) {
        world.count("damaged sole voters");
        let exit = node.process().exit();
        if !exit
            .as_ref()
            .is_some_and(|exit| exit.text.contains("recover-catalog"))
            || disk.count(0) != values
        {
            return world.fail(
                "damage",
                format_args!("the sole voter has not kept its catalog and exited: {exit:?}"),
            );
        }
        if let Err(error) = node.recover_catalog().await {
            return world.fail("damage", error);
        }
        node.start();
    }
    let check = async || {
        for node in nodes {
            if !probe.serves(node, &probe.stateless).await || probe.create_key(node).await.is_none()
            {
                return Err(format!(
                    "{} does not serve the old key, or creates none",
                    node.name
                ));
            }
        }
        Ok(())
    };
    probe.expect("damage", RECOVERED_WITHIN, check).await;
    // Lost writes can also damage a directory's log. A cluster's only node recovers that by itself.
    if loses_writes && is_sole_in_directory && nodes.len() > 1 {
        world.sim.advance(secs(20)).await;
        for region in BTreeSet::from_iter(nodes.iter().map(|node| &node.region)) {
            probe.recover_region_if_advised(region).await;
        }
    }
    probe.expect_recovery().await;
    probe.expect_no_divergence();
}
