//! Checks that no more client operations failed than the scenario allows. It is for faults that should only delay responses.

use super::Verdict;
use crate::history::History;

/// Checks that at most `most` operations failed, including those that got NOT_FOUND.
pub fn spared(history: &History, most: Option<usize>) -> Verdict {
    let hurt: Vec<_> = history.ops.iter().filter(|op| !op.ok()).collect();
    let figures = format!("{} operations failed", hurt.len());
    match hurt.first() {
        Some(first) if most.is_some_and(|most| hurt.len() > most) => {
            Err(format!("{figures}, the first: {:?}", first.outcome))
        }
        _ => Ok(figures),
    }
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;
    use crate::history::Kind;

    #[test]
    fn not_found_counts_against_the_failure_limit() {
        let ended = history(vec![
            op("s", Kind::Open, 0, ok("w/1", 1)),
            op("s", Kind::Stream, 150, failed(5)),
        ]);
        assert!(spared(&ended, None).is_ok());
        assert!(spared(&ended, Some(1)).is_ok());
        assert!(spared(&ended, Some(0)).is_err());
    }
}
