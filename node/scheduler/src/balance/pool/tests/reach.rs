//! Tests of the workers to which a waiting call is reported in a large pool.

use super::*;
use proptest::prelude::*;

const WORKERS: u8 = 250;

fn elsewhere(active_elsewhere: u32) -> Grant {
    Grant {
        active_elsewhere,
        ..grant(0, 0)
    }
}

/// A pool whose credits are all at other nodes. The first `free` workers have one free slot.
fn contested(free: u8) -> Test {
    let mut t = Test::new(&[0; WORKERS as usize]);
    (0..WORKERS).for_each(|number| t.apply(number, elsewhere(4 - u32::from(number < free))));
    t
}

fn reached(t: &mut Test) -> Vec<u8> {
    t.pool.outdated(true, t.now);
    (0..WORKERS)
        .filter(|number| t.pool.demand(worker(*number), t.now).0.waiting > 0)
        .collect()
}

#[test]
fn c_any_1d_waiting_call_reaches_few_workers_at_first_and_all_after_a_second() {
    let mut t = contested(0);
    t.wait(plain(), "call");
    let mut before = Vec::new();
    for expected in [4..=4, 5..=24, 12..=48, 32..=96, 250..=250] {
        let now = reached(&mut t);
        assert!(expected.contains(&now.len()), "{now:?}");
        assert!(before.iter().all(|number| now.contains(number)));
        before = now;
        t.now += 250 * MS;
    }
}

proptest! {
    #[test]
    fn c_sch_1_each_waiting_call_reaches_a_free_slot_immediately(free in 0..WORKERS, calls in 1..40_usize, random: u64) {
        let mut t = contested(free);
        for _ in 0..calls {
            t.pool.wait(user(1, 1), plain(), random, t.now, "call").unwrap();
            t.pool.outdated(false, t.now);
        }
        let with_slot = reached(&mut t).into_iter().filter(|number| *number < free);
        prop_assert!(with_slot.count() >= calls.min(free.into()));
        t.apply(free, elsewhere(3));
        prop_assert!(reached(&mut t).contains(&free), "a slot that has become free");
    }

    #[test]
    fn c_any_5_waiting_call_reaches_the_worker_of_its_affinity(free in 1..WORKERS, affinity: u64) {
        let mut t = contested(free);
        t.wait(with_affinity(affinity), "call");
        let preferred = (0..free).max_by_key(|number| score(affinity, worker(*number)));
        prop_assert!(reached(&mut t).contains(&preferred.unwrap()));
    }
}
