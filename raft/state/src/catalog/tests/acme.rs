//! Tests of the ACME records.

use super::pins::state_with_models;
use crate::catalog::acme::Step;
use crate::catalog::command::{Command, Reply};
use crate::format::ACME_LIMITS_FORMAT;
use crate::machine::{Clock, Machine, reborn};

/// Proves O-ACM-3d.
#[test]
fn o_acm_3_retry_after_binds_only_its_ca_also_in_a_snapshot() {
    let mut state = state_with_models();
    state.records.settings.format = ACME_LIMITS_FORMAT;
    for step in [
        Step::Order { after: 0, unix: 10 },
        Step::RetryAfterOf("a".to_owned(), 900),
        Step::Order {
            after: 10,
            unix: 20,
        },
        Step::RetryAfterOf("b".to_owned(), 500),
    ] {
        let host = "new.example.com".to_owned();
        assert_eq!(
            state.apply(
                900,
                Clock(90_000),
                Command::Acme { host, step },
                &mut Vec::new()
            ),
            Reply::Done
        );
        state = reborn(&state);
    }
    let limits =
        ["a", "b", "c"].map(|ca| state.acme().renewing_at("new.example.com", ca).retry_after);
    assert_eq!(limits, [900, 500, 0]);
}
