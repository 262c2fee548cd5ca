//! Tests of spare workers (C-ANY-10).

use super::*;

/// A full worker, and a spare with idle credits.
fn full_pool(after_ms: u32) -> Test {
    let mut t = Test::new(&[0, 0]);
    t.worker(1).known.spare_after = Some(after_ms * MS);
    t.apply(
        0,
        Grant {
            active_elsewhere: 4,
            ..grant(0, 0)
        },
    );
    t.apply(1, grant(4, 0));
    t
}

#[test]
fn c_any_10_spare_gets_a_call_after_its_delay_or_half_of_the_calls_wait() {
    for (limit_ms, expected_ms) in [(9_000, 2_000), (500, 500)] {
        let mut t = full_pool(2_000);
        let need = Requirements {
            spare_delay_max: limit_ms * MS,
            ..plain()
        };
        t.wait(need.clone(), "call");
        let due = t.now + expected_ms * MS;
        assert_eq!(
            t.pool.choice(&need, t.now).next_change(&need, t.now),
            Some(due)
        );
        t.now = due - MS;
        assert_eq!((t.serve(), t.demand(1).waiting), (None, 0));
        t.now = due;
        assert_eq!(t.serve(), Some(("call", worker(1))));
    }
}

#[test]
fn c_any_10_spare_without_a_delay_yields_to_a_free_slot_at_any_node() {
    let mut t = full_pool(0);
    assert_eq!(t.take(plain()).unwrap().worker, worker(1));
    t.apply(
        0,
        Grant {
            active_elsewhere: 3,
            ..grant(0, 0)
        },
    );
    assert_eq!(t.take(plain()), None);
}

#[test]
fn c_any_10_spare_has_no_delay_if_no_other_worker_may_serve() {
    let changes: [fn(&mut Test, &mut Requirements); 3] = [
        |t, _| t.worker(0).known.open = false,
        |t, _| _ = t.worker(0).next_stream(),
        |_, need| need.except = Some(worker(0)),
    ];
    for change in changes {
        let mut t = full_pool(2_000);
        let mut need = plain();
        change(&mut t, &mut need);
        assert_eq!(t.take(need).unwrap().worker, worker(1));
    }
}

#[test]
fn c_any_10_waiting_retry_requests_a_spare_although_the_failed_worker_is_free() {
    let mut t = Test::new(&[4, 0]);
    t.worker(1).known.spare_after = Some(2_000 * MS);
    t.wait(
        Requirements {
            except: Some(worker(0)),
            ..plain()
        },
        "retry",
    );
    assert_eq!(t.demand(1).waiting, 1);
}
