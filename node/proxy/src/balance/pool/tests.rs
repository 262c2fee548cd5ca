//! Tests of the choice of a worker and of the queue.

use super::*;
use CallKind::{Grpc, Plain};

const MS: Duration = Duration::from_millis(1);

fn worker(number: u8) -> WorkerId {
    WorkerId::from_random([number; 16])
}

fn tenant() -> TenantId {
    TenantId::from_random([1; 16])
}

/// Workers with these distances in milliseconds, 4 slots and no credits.
fn pool(away: &[u32]) -> Pool<&'static str> {
    let mut pool = Pool::default();
    let known = |(number, away): (usize, &u32)| {
        let known = Known {
            region: RegionId(1),
            slots: 4,
            open: true,
            away: MS * *away,
        };
        (worker(number as u8), known)
    };
    let known: BTreeMap<_, _> = away.iter().enumerate().map(known).collect();
    pool.list(&known);
    for id in known.into_keys() {
        pool.join(id);
    }
    pool
}

fn grant(credits: u32, wanted: u32) -> Grant {
    Grant {
        credits,
        wanted,
        ..Grant::default()
    }
}

#[test]
fn a_call_takes_the_less_busy_of_two_and_the_busy_ones_are_spared() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0, 0]);
    for number in [0, 1] {
        pool.hear(worker(number), &grant(4, 0), now);
    }
    let busy = Grant {
        active_elsewhere: 3,
        ..Grant::default()
    };
    pool.hear(worker(0), &busy, now);
    // Both are looked at.
    let random = 1 << 32;
    for _ in 0..3 {
        let credit = pool.take(Plain, None, random, now).unwrap();
        assert_eq!(credit.worker, worker(1));
    }
}

#[test]
fn a_call_goes_farther_once_it_has_waited_for_as_long_as_the_way() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0, 80]);
    pool.hear(worker(1), &grant(1, 0), now);
    assert_eq!(pool.take(Plain, None, 0, now), None);
    pool.wait(tenant(), Plain, now, "call");
    assert_eq!(pool.demand(worker(0), now).waiting, 1);
    assert_eq!(pool.demand(worker(1), now + 79 * MS).waiting, 0);
    assert!(pool.serve(0, now + 79 * MS).is_none());
    assert_eq!(pool.demand(worker(1), now + 80 * MS).waiting, 1);
    let (call, credit) = pool.serve(0, now + 80 * MS).unwrap();
    assert_eq!((call, credit.worker), ("call", worker(1)));
}

#[test]
fn a_call_from_afar_counts_as_having_waited_for_less() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0, 80]);
    pool.wait(tenant(), Plain, now, "call");
    let mut waited = |number| pool.demand(worker(number), now + 200 * MS).waited_ms;
    assert_eq!([0, 1].map(&mut waited), [200, 40]);
}

#[test]
fn c_err_7_a_call_that_would_surely_come_too_late_is_told_so_at_once() {
    let began = pontoon_net::clock::now();
    let mut pool = pool(&[0]);
    for _ in 0..100 {
        pool.wait(tenant(), Plain, began, "call");
    }
    let late = |pool: &Pool<_>, wait| pool.too_late(tenant(), MS * wait);
    // One each 100 ms.
    for number in 0..40 {
        assert_eq!(late(&pool, 1), None);
        pool.hear(worker(0), &grant(1, 0), began);
        if number < SURE {
            assert!(pool.serve(0, began + 100 * MS * number).is_some());
        }
    }
    assert!(pool.serve(0, began + 100 * MS * SURE).is_some());
    assert_eq!(late(&pool, 3_400), None);
    assert_eq!(late(&pool, 3_300), Some(3_500 * MS));
}

#[test]
fn credits_go_back_while_others_wait_and_stay_otherwise() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0]);
    pool.hear(worker(0), &grant(3, 0), now);
    let [one, two] = [(); 2].map(|()| pool.take(Plain, None, 0, now).unwrap());
    pool.give_back(one);
    assert_eq!(pool.demand(worker(0), now).returned, 0);
    pool.hear(worker(0), &grant(0, 3), now);
    let told = pool.demand(worker(0), now);
    assert_eq!((told.returned, told.active), (2, 1));
    pool.give_back(two);
    assert_eq!(pool.demand(worker(0), now).returned, 1);
    assert_eq!(pool.take(Plain, None, 0, now), None);
}

#[test]
fn what_an_earlier_stream_granted_is_void() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0]);
    pool.hear(worker(0), &grant(2, 0), now);
    let credit = pool.take(Plain, None, 0, now).unwrap();
    pool.lose(worker(0));
    assert_eq!(pool.take(Plain, None, 0, now), None);
    pool.give_back(credit);
    let told = pool.demand(worker(0), now);
    assert_eq!((told.returned, told.active), (0, 0));
    assert_eq!(pool.take(Plain, None, 0, now), None);
}

fn leased(credits: u32, valid_until_ms: u64) -> Grant {
    Grant {
        valid_until_ms: Some(valid_until_ms),
        ..grant(credits, 0)
    }
}

#[test]
fn k_crd_1_no_call_starts_on_an_expired_lease_until_it_is_renewed() {
    let epoch = pontoon_net::clock::now();
    let (mut pool, end) = (pool(&[0]), epoch + 5_000 * MS);
    pool.hear(worker(0), &leased(3, 5_000), epoch);
    let credit = pool.take(Plain, None, 0, end - MS).unwrap();
    assert!(pool.is_valid(credit, end - MS));
    assert!(!pool.is_valid(credit, end));
    assert_eq!(pool.take(Plain, None, 0, end), None);
    pool.wait(tenant(), Plain, end, "call");
    // A grant that was buffered during a pause extends nothing.
    pool.hear(worker(0), &leased(1, 5_000), epoch);
    assert!(pool.serve(0, end).is_none());
    pool.hear(worker(0), &leased(0, 6_000), epoch);
    assert!(pool.serve(0, end).is_some());
}

#[test]
fn k_crd_1_an_unlisted_worker_stays_until_its_calls_have_ended() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0]);
    pool.hear(worker(0), &leased(2, 5_000), now);
    let credit = pool.take(Plain, None, 0, now).unwrap();
    pool.list(&BTreeMap::new());
    assert!(pool.has(worker(0)) && pool.has_local_calls());
    assert_eq!(pool.take(Plain, None, 0, now), None);
    pool.give_back(credit);
    pool.list(&BTreeMap::new());
    assert!(!pool.has(worker(0)) && !pool.has_local_calls());
}

#[test]
fn k_crd_1_credits_without_a_lease_do_not_expire() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0]);
    pool.hear(worker(0), &grant(1, 0), now);
    let later = now + 3_600_000 * MS;
    let credit = pool.take(Plain, None, 0, later).unwrap();
    assert!(pool.is_valid(credit, later));
}

#[test]
fn k_crd_1_calls_in_flight_are_carried_across_streams_until_they_end() {
    let now = pontoon_net::clock::now();
    let mut pool = pool(&[0]);
    let credits = [(); 2].map(|()| {
        pool.hear(worker(0), &leased(2, 5_000), now);
        let credit = pool.take(Plain, None, 0, now).unwrap();
        pool.lose(worker(0));
        pool.join(worker(0));
        credit
    });
    assert_eq!((pool.carried(worker(0)), pool.counts().active), (2, 2));
    for (credit, left) in credits.into_iter().zip([1, 0]) {
        assert!(!pool.is_valid(credit, now));
        assert!(
            pool.give_back(credit),
            "the sidecar is notified immediately"
        );
        let demand = pool.demand(worker(0), now);
        assert_eq!(
            (demand.carried, demand.active, demand.returned),
            (left, 0, 0)
        );
        assert_eq!(pool.take(Plain, None, 0, now), None);
    }
}

#[test]
fn c_any_5_calls_of_one_kind_meet_one_worker_and_a_lost_one_moves_only_its_own() {
    let now = pontoon_net::clock::now();
    let meets = |among: &[u32], near: u64| {
        let mut pool = pool(among);
        (0..among.len()).for_each(|number| pool.hear(worker(number as u8), &grant(1, 0), now));
        pool.take(Plain, Some(near), 7, now).unwrap().worker
    };
    let mut share = [0; 4];
    for near in 0..400 {
        let all = meets(&[0; 4], near);
        let number = (0..4).find(|number| worker(*number) == all).unwrap();
        share[usize::from(number)] += 1;
        if number < 3 {
            assert_eq!(meets(&[0; 3], near), all);
        }
    }
    assert!(
        share.iter().all(|share| (60..140).contains(share)),
        "{share:?}"
    );
}

#[test]
fn c_any_7_grpc_call_waits_for_an_http2_worker_and_blocks_no_other_call() {
    let now = pontoon_net::clock::now();
    let (mut pool, http1, http2) = (pool(&[0, 0]), worker(0), worker(1));
    pool.set_http1(http1);
    pool.lose(http1);
    pool.hear(http1, &grant(2, 0), now);
    assert_eq!(pool.take(Grpc, None, 0, now), None);
    pool.wait(tenant(), Grpc, now, "grpc");
    pool.wait(tenant(), Plain, now, "plain");
    assert_eq!(
        [http1, http2].map(|id| pool.demand(id, now).waiting),
        [1, 2]
    );
    let serve = |pool: &mut Pool<_>| {
        pool.serve(0, now)
            .map(|(call, credit)| (call, credit.worker))
    };
    assert_eq!(serve(&mut pool), Some(("plain", http1)));
    assert_eq!(serve(&mut pool), None);
    pool.hear(http2, &grant(1, 0), now);
    assert_eq!(serve(&mut pool), Some(("grpc", http2)));

    pool.set_http1(http2);
    assert!(
        pool.take(Grpc, None, 0, now).is_some(),
        "it fails instead of waiting"
    );
}
