//! Checks that faults cause no more elections than the scenario allows.

use super::Verdict;
use crate::history::Election;
use std::collections::BTreeMap;

/// Checks the number of elections in each group.
pub fn elections(seen: &[Election], most: Option<usize>) -> Verdict {
    let mut rises = BTreeMap::<&str, usize>::new();
    for election in seen {
        *rises.entry(&election.group).or_default() += 1;
    }
    let figures = match rises.iter().max_by_key(|(_, rises)| **rises) {
        Some((group, rises)) => format!("{rises} in {group}, the most of any group"),
        None => "none".to_owned(),
    };
    if most.is_some_and(|most| rises.values().any(|rises| *rises > most)) {
        Err(figures)
    } else {
        Ok(figures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_elections_in_one_group_are_rejected() {
        let elected = |group: &str, term| Election {
            at: 0,
            group: group.to_owned(),
            term,
        };
        let seen = [elected("a", 2), elected("b", 7), elected("a", 3)];
        assert!(elections(&seen, None).is_ok());
        assert!(elections(&seen, Some(2)).is_ok());
        assert!(elections(&seen, Some(1)).is_err());
    }
}
