//! Helpers that read the Raft groups from the admin API, and wait for their voters and replicas to converge.

use futures::future::join_all;
use pontoon_sim::{Cluster, Node, secs};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// One group, as one node reports it.
#[derive(Clone, Debug)]
pub struct Group {
    pub voters: BTreeSet<String>,
    pub learners: BTreeSet<String>,
    pub connected: bool,
    pub generation: i64,
    pub term: i64,
    pub applied: i64,
    pub failure_tolerance: i64,
}

/// All groups by name.
pub type Groups = BTreeMap<String, Group>;

impl Group {
    pub fn has_member(&self, name: &str) -> bool {
        self.voters.contains(name) || self.learners.contains(name)
    }

    /// The number of voters in a region. Node names begin with their region.
    pub fn voters_in(&self, region: &str) -> usize {
        let voters = self.voters.iter();
        voters.filter(|name| name.starts_with(region)).count()
    }

    /// Whether it has five voters, and tolerates the failure of any two of them or of any region.
    pub fn is_spread(&self) -> bool {
        let mut regions = Cluster::THREE_REGIONS.iter();
        self.connected
            && self.voters.len() == 5
            && self.failure_tolerance == 2
            && regions.all(|(_, region)| self.voters_in(region) <= 2)
    }

    /// Whether it has three voters, all in this region.
    pub fn is_confined_to(&self, region: &str) -> bool {
        self.connected && self.voters.len() == 3 && self.voters_in(region) == 3
    }
}

/// A number, which JSON may encode as a string.
pub fn number(value: &Value) -> i64 {
    let parsed = value.as_str().and_then(|text| text.parse().ok());
    value.as_i64().or(parsed).expect("a number")
}

/// The groups of a node; `None` if it does not respond.
pub async fn list(node: &Node) -> Option<Groups> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let names = |value: &Value| value.as_array().into_iter().flatten().map(text).collect();
    let rows = node.try_admin(&["group", "list"]).await.ok()?;
    let groups = rows.as_array()?.iter().map(|row| {
        let group = Group {
            voters: names(&row["voters"]),
            learners: names(&row["learners"]),
            connected: row["connected"] == true,
            generation: number(&row["generation"]),
            term: number(&row["term"]),
            applied: number(&row["applied"]),
            failure_tolerance: number(&row["failure_tolerance"]),
        };
        (text(&row["name"]), group)
    });
    Some(groups.collect())
}

/// Waits until the groups of a node satisfy a condition, and returns them.
pub async fn until(
    cluster: &Cluster,
    node: &Node,
    what: &str,
    condition: impl Fn(&Groups) -> bool,
) -> Groups {
    let check = async || match list(node).await {
        Some(groups) if condition(&groups) => Ok(groups),
        other => Err(other),
    };
    cluster.sim().retry(secs(60), what, check).await
}

/// Waits until every group has a quorum and this number of voters.
pub async fn await_voters(cluster: &Cluster, count: usize) -> Groups {
    let is_complete = |group: &Group| group.connected && group.voters.len() == count;
    let node = &cluster.running()[0];
    let what = format!("{count} voters per group");
    until(cluster, node, &what, |all| all.values().all(is_complete)).await
}

/// Waits until all running nodes have the same generation, index and state hash of each group. Returns the generations.
pub async fn await_agreement(cluster: &Cluster) -> BTreeMap<String, i64> {
    let nodes = cluster.running();
    let mut agreed = BTreeMap::new();
    // Groups tick independently while sessions are held, so each may agree in a different poll.
    let check = async || {
        let hashes = join_all(nodes.iter().map(|node| node.admin(&["group", "hash"]))).await;
        let mut states = BTreeMap::<String, BTreeSet<_>>::new();
        for row in hashes
            .iter()
            .flat_map(|rows| rows.as_array().expect("an array"))
        {
            assert_ne!(row["state_hash"], "", "{row}");
            let name = row["name"].as_str().expect("a name").to_owned();
            states.entry(name).or_default().insert((
                number(&row["generation"]),
                number(&row["applied"]),
                row["state_hash"].to_string(),
            ));
        }
        for (name, replicas) in states.iter().filter(|(_, replicas)| replicas.len() == 1) {
            agreed.insert(name.clone(), replicas.first().expect("a replica").0);
        }
        if states.keys().all(|name| agreed.contains_key(name)) {
            Ok(())
        } else {
            Err(states)
        }
    };
    let sim = cluster.sim();
    sim.retry(secs(15), "the replicas agree", check).await;
    agreed
}
