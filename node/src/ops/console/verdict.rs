//! Computes the web console's headline: whether calls are being served, and if not, why. Does no I/O.

use serde::Serialize;

/// The facts that decide the headline.
#[derive(Debug, Default)]
pub(super) struct Facts<'a> {
    pub(super) regions: usize,
    /// The regions in whose groups no responding node has a quorum.
    pub(super) regions_without_quorum: Vec<&'a str>,
    /// The regions in whose groups only other nodes have one.
    pub(super) regions_out_of_reach: Vec<&'a str>,
    pub(super) catalog_lacks_quorum: bool,
    /// The functions that have callers and no ready worker.
    pub(super) functions_down: Vec<&'a str>,
    /// The other functions with failed calls.
    pub(super) functions_failing: Vec<&'a str>,
    pub(super) workers_ready: u64,
    pub(super) problems: usize,
}

/// The headline.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Verdict {
    /// `good`, `warn` or `bad`: the page's CSS class.
    level: &'static str,
    text: String,
    /// Why the page's data may be out of date; empty if it is current.
    stale: String,
}

/// Up to three names, and the number of the others.
fn listed(names: &[&str]) -> String {
    match names.split_at_checked(3) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

impl Facts<'_> {
    pub(super) fn verdict(&self) -> Verdict {
        let regions = &self.regions_without_quorum;
        let (level, text) = if !regions.is_empty() && regions.len() == self.regions {
            ("bad", "No quorum: new sessions fail".to_owned())
        } else if !regions.is_empty() {
            (
                "bad",
                format!("No quorum in {}: new sessions fail there", listed(regions)),
            )
        } else if !self.regions_out_of_reach.is_empty() {
            (
                "bad",
                format!(
                    "This node can't reach the leader of {}: new sessions fail here",
                    listed(&self.regions_out_of_reach)
                ),
            )
        } else if !self.functions_down.is_empty() {
            (
                "bad",
                format!(
                    "Calls to {} are not being served: no ready worker",
                    listed(&self.functions_down)
                ),
            )
        } else if !self.functions_failing.is_empty() {
            (
                "warn",
                format!(
                    "Some calls to {} have failed in the last 5 minutes",
                    listed(&self.functions_failing)
                ),
            )
        } else if self.workers_ready == 0 {
            ("warn", "No worker is ready".to_owned())
        } else if self.catalog_lacks_quorum {
            ("warn", "Calls are being served, but the catalog has no quorum: nothing can be created or revoked".to_owned())
        } else if self.problems > 0 {
            (
                "warn",
                "Calls are being served, but the cluster needs attention".to_owned(),
            )
        } else {
            ("good", "Calls are being served".to_owned())
        };
        let regions = &[&regions[..], &self.regions_out_of_reach].concat();
        let stale = if regions.is_empty() {
            String::new()
        } else {
            format!(
                "This node has no quorum in {}, so the workers, slots and sessions below may be out of date.",
                listed(regions)
            )
        };
        Verdict { level, text, stale }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_con_1_a_lost_quorum_does_not_look_like_one_node_down() {
        type Change = fn(&mut Facts<'static>);
        let cases: [(Change, &str, &str); 8] = [
            (
                |facts| facts.regions_out_of_reach = vec!["us"],
                "bad",
                "This node can't reach the leader of us",
            ),
            (|_| {}, "good", "Calls are being served"),
            (
                |facts| facts.problems = 1,
                "warn",
                "Calls are being served, but the cluster",
            ),
            (
                |facts| facts.workers_ready = 0,
                "warn",
                "No worker is ready",
            ),
            (
                |facts| facts.functions_failing = vec!["llm"],
                "warn",
                "Some calls to llm",
            ),
            (
                |facts| facts.functions_down = vec!["a", "b", "c", "d", "e"],
                "bad",
                "Calls to a, b, c and 2 more are not",
            ),
            (
                |facts| facts.regions_without_quorum = vec!["eu"],
                "bad",
                "No quorum in eu",
            ),
            (
                |facts| facts.regions_without_quorum = vec!["eu", "us"],
                "bad",
                "No quorum: ",
            ),
        ];
        for (change, level, text) in cases {
            let mut facts = Facts {
                regions: 2,
                workers_ready: 1,
                ..Facts::default()
            };
            change(&mut facts);
            let verdict = facts.verdict();
            assert!(
                verdict.level == level && verdict.text.starts_with(text),
                "{verdict:?}"
            );
            assert_eq!(
                verdict.stale.is_empty(),
                facts.regions_without_quorum.is_empty() && facts.regions_out_of_reach.is_empty()
            );
        }
    }
}
