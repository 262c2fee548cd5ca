//! Checks that workers keep session state. The demo worker sums the numbers that a session sends: each sum must include every
//! acknowledged operation, and otherwise only operations with an unknown outcome.

use super::{Verdict, reject};
use crate::history::{History, Kind, Outcome};

/// Checks the sum in every response.
pub fn remembered(history: &History) -> Verdict {
    let mut wrong = Vec::new();
    let mut sums = 0;
    let ops = history.ops.iter().filter(|op| op.kind != Kind::Release);
    for op in ops {
        let Outcome::Ok { sum, .. } = op.outcome else {
            continue;
        };
        sums += 1;
        if !(op.least..=op.most).contains(&sum) {
            wrong.push(format!(
                "{}: the sum is {sum}, not {} to {}",
                op.session, op.least, op.most
            ));
        }
    }
    reject(&wrong)?;
    Ok(format!("{sums} sums are right"))
}

#[cfg(test)]
mod tests {
    use super::super::example::{history, ok, op};
    use super::*;

    #[test]
    fn sum_outside_its_range_is_rejected() {
        for (sum, good) in [(4, false), (5, true), (7, true), (8, false)] {
            let mut call = op("s", Kind::Call, 0, ok("w/1", sum));
            call.least = 5;
            call.most = 7;
            assert_eq!(remembered(&history(vec![call])).is_ok(), good, "{sum}");
        }
    }
}
