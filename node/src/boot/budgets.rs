//! Fetches the changed totals of users' budgets from the other nodes (C-USR-3).

use pontoon_health::Budgets;
use pontoon_net::tasks::{self, Kind};
use pontoon_peer::Peers;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::BudgetRequest;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// How often each node is asked.
const INTERVAL: Duration = Duration::from_secs(3);

/// How long it may take for one page.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Follows each node while any tenant has limits for its users. Never returns.
pub(super) async fn follow_nodes(budgets: Budgets, cluster: Cluster, peers: Peers) {
    let mut changed = cluster.catalog().changed();
    let mut followers = BTreeMap::new();
    loop {
        let catalog = cluster.catalog().state();
        let others = catalog
            .members()
            .map(|node| node.at.node)
            .filter(|node| catalog.has_user_limits() && *node != peers.at().node);
        let mut follower = |node| {
            let start = || {
                AbortOnDropHandle::new(tasks::spawn(
                    Kind::Worker,
                    "budgets of a node",
                    follow(node, budgets.clone(), cluster.clone(), peers.clone()),
                ))
            };
            (node, followers.remove(&node).unwrap_or_else(start))
        };
        followers = others.map(&mut follower).collect();
        drop(catalog);
        if changed.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

async fn follow(node: NodeId, budgets: Budgets, cluster: Cluster, peers: Peers) {
    let mut request = BudgetRequest::default();
    let mut ticks = wakes::ticks(INTERVAL);
    loop {
        let Ok(page) = peers.budgets_at(node, request.clone(), TIMEOUT).await else {
            // The calls of an outage must not count against the rates all at once.
            request.is_current = false;
            ticks.tick().await;
            continue;
        };
        budgets.receive(&cluster.catalog().state(), &mut request, &page);
        if page.has_more {
            continue;
        }
        ticks.tick().await;
    }
}
