//! Inspects a cluster's Raft groups through the admin API: their voters and learners, and whether all replicas have the same
//! state.

use super::cli;
use super::wait;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The timeout for memberships to converge. A leader starts 3 s after its election and makes one change at a time, and a new
/// fault tolerance takes several changes.
pub const SETTLED_WITHIN: Duration = Duration::from_secs(90);

/// The timeout for all replicas to reach the same index after the last write.
const STANDS_WITHIN: Duration = Duration::from_secs(45);

/// One group, as a node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    pub leader: String,
    pub voters: BTreeSet<String>,
    pub learners: BTreeSet<String>,
    pub connected: bool,
    pub generation: u64,
    pub term: u64,
    pub applied: u64,
    pub failure_tolerance: i64,
}

/// Parses a number that JSON may encode as a string.
fn number(value: &Value) -> i64 {
    let text = value.as_str().map(str::to_owned);
    let text = text.unwrap_or_else(|| value.to_string());
    text.parse()
        .unwrap_or_else(|_| panic!("{text} is a number"))
}

fn names(value: &Value) -> BTreeSet<String> {
    let all = value.as_array().into_iter().flatten();
    all.filter_map(|name| name.as_str().map(str::to_owned))
        .collect()
}

/// All groups by name, as a node sees them. Returns `None` if it doesn't respond.
pub fn seen(admin: &str, token: &str) -> Option<BTreeMap<String, GroupView>> {
    let groups = cli::try_ask(admin, token, &["group", "list"])?;
    let all = groups.as_array()?.iter().map(|group| {
        let seen = GroupView {
            leader: group["leader"].as_str().unwrap_or_default().to_owned(),
            voters: names(&group["voters"]),
            learners: names(&group["learners"]),
            connected: group["connected"] == true,
            generation: number(&group["generation"]) as u64,
            term: number(&group["term"]) as u64,
            applied: number(&group["applied"]) as u64,
            failure_tolerance: number(&group["failure_tolerance"]),
        };
        (group["name"].as_str().unwrap_or_default().to_owned(), seen)
    });
    Some(all.collect())
}

/// Waits until a node's view of the groups satisfies `is_so`.
#[track_caller]
pub fn settle(
    admin: &str,
    token: &str,
    what: &str,
    is_so: impl Fn(&BTreeMap<String, GroupView>) -> bool,
) -> BTreeMap<String, GroupView> {
    let mut last = None;
    let found = wait::within(SETTLED_WITHIN, || {
        last = seen(admin, token);
        last.clone().filter(&is_so)
    });
    match found {
        Some(found) => found,
        None => panic!("waited {SETTLED_WITHIN:?} in vain: {what}; the last look: {last:#?}"),
    }
}

/// Waits until all these nodes report the same generation, index and state hash for each group. Returns the generations.
#[track_caller]
pub fn agree(admins: &[String], token: &str) -> BTreeMap<String, u64> {
    let mut last = BTreeMap::<String, BTreeSet<String>>::new();
    let mut agreed = BTreeMap::new();
    // Each group commits ticks on its own schedule while sessions are held. So all nodes are queried concurrently, and the
    // groups may agree in different polls.
    let found = wait::within(STANDS_WITHIN, || {
        let answers = std::thread::scope(|all| {
            let ask = |admin| all.spawn(move || cli::try_ask(admin, token, &["group", "hash"]));
            let asked: Vec<_> = admins.iter().map(String::as_str).map(ask).collect();
            let answers = asked.into_iter().map(|one| one.join().expect("no panic"));
            answers.collect::<Option<Vec<_>>>()
        })?;
        last.clear();
        let mut generations = BTreeMap::new();
        for group in answers
            .iter()
            .flat_map(|groups| groups.as_array().expect("a list"))
        {
            let name = group["name"].as_str()?.to_owned();
            assert_ne!(group["state_hash"], "", "{group}");
            let state = format!(
                "generation {} applied {} hash {}",
                group["generation"], group["applied"], group["state_hash"]
            );
            generations.insert(name.clone(), number(&group["generation"]) as u64);
            last.entry(name).or_default().insert(state);
        }
        generations.retain(|name, _| last[name].len() == 1);
        agreed.extend(generations);
        last.keys()
            .all(|name| agreed.contains_key(name))
            .then_some(())
    });
    match found {
        Some(()) => agreed,
        None => panic!("the replicas don't agree within {STANDS_WITHIN:?}: {last:#?}"),
    }
}
