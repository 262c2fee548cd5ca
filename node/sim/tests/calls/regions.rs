//! Tests how many round trips between regions it takes to open or resume a session, as `docs/guides/regions.md` states.

use crate::calls::support::Fixture;
use pontoon_sim::{Cluster, Function, Sim, millis, run, secs};
use std::time::Duration;

const ROUND_TRIP: Duration = millis(200);

/// The time until remote replicas have applied a commit: a round trip and a half (`docs/guides/limits.md`).
const REPLICATION_DELAY: Duration = millis(300);

/// Starts distant regions, and one worker in us-east.
async fn start(sim: &Sim, members: &[(&str, &str)]) -> (Fixture, Function) {
    for (one, other) in [
        ("us-east", "us-west"),
        ("us-east", "eu-central"),
        ("us-west", "eu-central"),
    ] {
        sim.network().set_latency(one, other, ROUND_TRIP / 2);
    }
    let fixture = Fixture::start(sim, members).await;
    let (function, _) = fixture.serve("sums", &["--slots", "8"]).await;
    // Leaders move to their own regions, and nodes measure their round trips.
    sim.advance(secs(5)).await;
    (fixture, function)
}

/// Calls on a new connection, and asserts the number of round trips. Returns the session.
async fn assert_round_trips(
    fixture: &Fixture,
    function: &Function,
    node: usize,
    session: &str,
    expected: u32,
) -> String {
    let response = fixture
        .client
        .sum(&fixture.nodes[node], function, &[("nvcf-reqid", session)])
        .await;
    assert!(response.is_ok(), "{response:?}");
    // The margin is for packets within a region, and for disks.
    let range = ROUND_TRIP * expected..ROUND_TRIP * expected + millis(50);
    assert!(
        range.contains(&response.elapsed),
        "not {expected} round trips: {response:?}"
    );
    response.session()
}

#[test]
fn c_rsm_1_remote_resume_takes_one_round_trip_and_remote_open_two() {
    run(async |sim| {
        let (fixture, function) = start(&sim, &Cluster::THREE_REGIONS).await;
        // The first remote call of a node also dials its relay connection, which takes another round trip.
        assert!(
            fixture
                .client
                .sum(&fixture.nodes[1], &function, &[])
                .await
                .is_ok()
        );
        let id = assert_round_trips(&fixture, &function, 0, "", 1).await;
        sim.advance(REPLICATION_DELAY).await;
        assert_round_trips(&fixture, &function, 1, &id, 1).await;
        assert_round_trips(&fixture, &function, 1, "", 2).await;
    });
}

#[test]
fn c_rsm_1_protected_session_resumes_locally_without_remote_quorum() {
    run(async |sim| {
        let members = [&Cluster::THREE_REGIONS[..], &[("us-east-2", "us-east")]].concat();
        let (fixture, function) = start(&sim, &members).await;
        let id = assert_round_trips(&fixture, &function, 0, "", 1).await;
        // The first resume waits for its `Enter`, which protects the slot.
        assert_round_trips(&fixture, &function, 0, &id, 1).await;
        sim.advance(REPLICATION_DELAY).await;
        assert_round_trips(&fixture, &function, 0, &id, 0).await;
        assert_round_trips(&fixture, &function, 3, &id, 0).await;
    });
}
