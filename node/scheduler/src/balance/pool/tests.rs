//! Tests of the pool that balances stateless calls: worker choice, queueing, credits and their leases, and the demand that is
//! reported to sidecars.

mod conversations;
mod reach;
mod spares;

use super::*;
use crate::balance::queue::tests::user;
use pontoon_net::clock;
use pontoon_proto::id::RegionId;

const MS: Duration = Duration::from_millis(1);
const LONG: Duration = Duration::from_secs(3_600);

fn worker(number: u8) -> WorkerId {
    WorkerId::from_random([number; 16])
}

fn plain() -> Requirements {
    Requirements::any(CallKind::Plain)
}

fn grant(credits: u32, wanted: u32) -> Grant {
    Grant {
        credits,
        wanted,
        ..Grant::default()
    }
}

fn leased(credits: u32, valid_until_ms: u64) -> Grant {
    Grant {
        valid_until_ms: Some(valid_until_ms),
        ..grant(credits, 0)
    }
}

/// A pool with a clock. Its methods name workers by their numbers.
struct Test {
    pool: Pool<&'static str>,
    epoch: Instant,
    now: Instant,
}

impl Test {
    /// Workers with these distances in milliseconds, 4 slots and no credits.
    fn new(away: &[u32]) -> Self {
        let known = |(number, away): (usize, &u32)| {
            let known = WorkerInfo {
                region: RegionId(1 + *away as u16),
                slots: 4,
                open: true,
                node_round_trip: MS * *away,
                round_trip: Duration::ZERO,
                spare_after: None,
            };
            (worker(number as u8), known)
        };
        let mut pool = Pool::new(Arc::default());
        let now = clock::now();
        pool.list(&away.iter().enumerate().map(known).collect());
        Self {
            pool,
            epoch: now,
            now,
        }
    }

    fn worker(&mut self, number: u8) -> &mut Worker {
        self.pool.worker(worker(number)).unwrap()
    }

    fn apply(&mut self, number: u8, grant: Grant) {
        self.pool
            .apply(worker(number), &grant, self.epoch, self.now);
    }

    fn take(&mut self, need: Requirements) -> Option<Credit> {
        self.pool.take(user(1, 1), &need, 0, self.now)
    }

    fn wait(&mut self, need: Requirements, call: &'static str) {
        self.pool.wait(user(1, 1), need, 0, self.now, call).unwrap();
        self.pool.outdated(false, self.now);
    }

    fn serve(&mut self) -> Option<(&'static str, WorkerId)> {
        let (call, credit) = self.pool.serve(0, self.now)?;
        Some((call, credit.worker))
    }

    fn give_back(&mut self, credit: Credit) -> bool {
        self.pool.give_back(credit, self.now)
    }

    fn demand(&mut self, number: u8) -> Demand {
        self.pool.outdated(true, self.now);
        self.pool.demand(worker(number), self.now).0
    }

    fn is_valid(&mut self, credit: Credit) -> bool {
        self.pool
            .worker_of(credit)
            .is_some_and(|worker| worker.has_lease(self.now))
    }
}

#[test]
fn a_call_takes_the_least_busy_worker() {
    let mut t = Test::new(&[0, 0]);
    t.apply(
        0,
        Grant {
            active_elsewhere: 3,
            ..grant(1, 0)
        },
    );
    t.apply(1, grant(4, 0));
    for _ in 0..3 {
        assert_eq!(t.take(plain()).unwrap().worker, worker(1));
    }
}

#[test]
fn waiting_call_is_reported_only_to_workers_with_a_credit_that_another_node_has_or_wants() {
    let mut t = Test::new(&[0, 0, 0]);
    for (number, credits) in [(0, 4), (1, 4), (2, 3)] {
        t.apply(number, grant(credits, 0));
    }
    while t.take(plain()).is_some() {}
    t.wait(plain(), "call");
    assert_eq!(t.pool.outdated(true, t.now), [worker(2)]);
    t.now += 30 * MS;
    t.apply(1, grant(0, 1));
    let demands = [0, 1, 2].map(|number| t.demand(number));
    assert_eq!(
        demands.map(|one| (one.waiting, one.waited_ms)),
        [(0, 0), (1, 30), (1, 30)]
    );
}

#[test]
fn only_the_renewal_of_an_expired_lease_needs_a_pass_over_the_workers() {
    let mut t = Test::new(&[0]);
    t.apply(0, leased(1, 5_000));
    let mut renew = |at: u32| {
        t.pool.apply(
            worker(0),
            &leased(0, 5_000 + u64::from(at)),
            t.epoch,
            t.epoch + at * MS,
        )
    };
    assert_eq!([renew(1_000), renew(6_000)], [false, true]);
}

#[test]
fn call_uses_a_remote_worker_after_waiting_one_round_trip() {
    let mut t = Test::new(&[0, 80]);
    t.apply(1, grant(1, 0));
    assert_eq!(t.take(plain()), None);
    t.wait(plain(), "call");
    assert_eq!(t.pool.outdated(false, t.now), [worker(0)]);
    assert_eq!(t.demand(0).waiting, 1);
    assert_eq!(
        t.pool
            .choice(&plain(), t.now)
            .next_change(&plain(), t.epoch),
        Some(t.epoch + 80 * MS)
    );
    t.now += 79 * MS;
    assert!(t.pool.outdated(true, t.now).is_empty() && t.serve().is_none());
    t.now += MS;
    assert_eq!(
        t.pool
            .choice(&plain(), t.now)
            .next_change(&plain(), t.epoch),
        None
    );
    assert_eq!(t.demand(1).waiting, 1);
    assert_eq!(t.serve(), Some(("call", worker(1))));
    assert_eq!(t.pool.outdated(false, t.now), [worker(0), worker(1)]);
}

#[test]
fn c_que_1_reported_wait_counts_from_last_turn_minus_distance() {
    let mut t = Test::new(&[0, 80]);
    t.wait(plain(), "first");
    t.wait(plain(), "second");
    t.now += 200 * MS;
    assert_eq!([0, 1].map(|number| t.demand(number).waited_ms), [200, 40]);
    t.apply(0, grant(1, 0));
    assert!(t.serve().is_some());
    t.now += 10 * MS;
    assert_eq!([0, 1].map(|number| t.demand(number).waited_ms), [10, 0]);
}

#[test]
fn credits_are_returned_only_while_other_nodes_wait() {
    let mut t = Test::new(&[0]);
    t.apply(0, grant(3, 0));
    let [one, two] = [(); 2].map(|()| t.take(plain()).unwrap());
    t.give_back(one);
    assert_eq!(t.demand(0).returned, 0);
    t.apply(0, grant(0, 3));
    let demand = t.demand(0);
    assert_eq!((demand.returned, demand.active), (2, 1));
    t.give_back(two);
    assert_eq!(t.demand(0).returned, 1);
    assert_eq!(t.take(plain()), None);
}

/// Proves C-ANY-1b.
#[test]
fn c_any_1_a_wanted_credit_serves_waiting_calls_for_15_round_trips() {
    let mut t = Test::new(&[0]);
    t.worker(0).known.round_trip = 80 * MS;
    (0..9).for_each(|_| t.wait(plain(), "call"));
    t.apply(0, grant(1, 1));
    let calls = std::iter::from_fn(|| {
        let (_, credit) = t.pool.serve(0, t.now)?;
        t.now += 280 * MS;
        t.give_back(credit);
        Some(())
    });
    assert_eq!((calls.count(), t.demand(0).returned), (5, 1));
}

#[test]
fn a_node_with_idle_credits_is_asked_once() {
    let mut t = Test::new(&[0]);
    t.apply(
        0,
        Grant {
            idle_at: 7,
            ..grant(0, 0)
        },
    );
    assert_eq!(t.pool.demand(worker(0), t.now).1, None);
    for asked in [Some(NodeId(7)), None] {
        t.wait(plain(), "call");
        assert_eq!(t.pool.demand(worker(0), t.now).1, asked);
    }
}

#[test]
fn the_credits_of_an_earlier_stream_are_void() {
    let mut t = Test::new(&[0]);
    t.apply(0, grant(2, 0));
    let credit = t.take(plain()).unwrap();
    t.worker(0).next_stream();
    assert_eq!(t.take(plain()), None);
    t.give_back(credit);
    let demand = t.demand(0);
    assert_eq!((demand.returned, demand.active), (0, 0));
    assert_eq!(t.take(plain()), None);
}

#[test]
fn k_crd_1_no_call_starts_on_an_expired_lease_until_it_is_renewed() {
    let mut t = Test::new(&[0]);
    t.apply(0, leased(3, 5_000));
    t.now += 4_999 * MS;
    let credit = t.take(plain()).unwrap();
    assert!(t.is_valid(credit));
    t.now += MS;
    assert!(!t.is_valid(credit));
    assert_eq!(t.take(plain()), None);
    t.wait(plain(), "call");
    // A grant that was buffered during a pause extends nothing.
    t.apply(0, leased(1, 5_000));
    assert!(t.serve().is_none());
    t.apply(0, leased(0, 6_000));
    assert!(t.serve().is_some());
}

#[test]
fn k_crd_1_an_unlisted_worker_stays_until_its_calls_have_ended() {
    let mut t = Test::new(&[0]);
    t.apply(0, leased(2, 5_000));
    let credit = t.take(plain()).unwrap();
    t.pool.list(&BTreeMap::new());
    assert!(t.pool.worker(worker(0)).is_some() && t.pool.has_local_calls());
    assert_eq!(t.take(plain()), None);
    t.give_back(credit);
    t.pool.list(&BTreeMap::new());
    assert!(t.pool.worker(worker(0)).is_none() && !t.pool.has_local_calls());
}

#[test]
fn k_crd_1_credits_without_a_lease_do_not_expire() {
    let mut t = Test::new(&[0]);
    t.apply(0, grant(1, 0));
    t.now += LONG;
    let credit = t.take(plain()).unwrap();
    assert!(t.is_valid(credit));
}

#[test]
fn k_crd_1_calls_in_flight_are_carried_across_streams_until_they_end() {
    let mut t = Test::new(&[0]);
    let credits = [(); 2].map(|()| {
        t.apply(0, leased(2, 5_000));
        let credit = t.take(plain()).unwrap();
        t.worker(0).next_stream();
        credit
    });
    assert_eq!((t.worker(0).carried_over, t.pool.counts().active), (2, 2));
    for (credit, left) in credits.into_iter().zip([1, 0]) {
        assert!(!t.is_valid(credit));
        assert!(t.give_back(credit), "the sidecar is notified immediately");
        let demand = t.demand(0);
        assert_eq!(
            (demand.carried, demand.active, demand.returned),
            (left, 0, 0)
        );
        assert_eq!(t.take(plain()), None);
    }
}

fn with_affinity(affinity: u64) -> Requirements {
    Requirements {
        preference: Preference {
            affinity: Some(affinity),
            ..Preference::default()
        },
        ..plain()
    }
}

#[test]
fn c_any_5_affinity_is_balanced_and_stable_when_a_worker_leaves() {
    let meets = |workers: u8, affinity: u64| {
        let mut t = Test::new(&vec![0; workers.into()]);
        (0..workers).for_each(|number| t.apply(number, grant(1, 0)));
        t.take(with_affinity(affinity)).unwrap().worker
    };
    let mut share = [0; 4];
    for affinity in 0..400 {
        let all = meets(4, affinity);
        let number = (0..4).find(|number| worker(*number) == all).unwrap();
        share[usize::from(number)] += 1;
        if number < 3 {
            assert_eq!(meets(3, affinity), all);
        }
    }
    assert!(
        share.iter().all(|share| (60..140).contains(share)),
        "{share:?}"
    );
}

#[test]
fn c_any_5_a_call_waits_for_the_credit_of_its_worker_only_while_a_slot_is_free_there() {
    let affinity = (0..)
        .find(|one| score(*one, worker(0)) > score(*one, worker(1)))
        .unwrap();
    let full = Grant {
        active_elsewhere: 4,
        ..grant(0, 0)
    };
    for (next, waited_ms, served) in [(grant(1, 0), 0, 0), (full, 0, 1), (grant(0, 0), 1_000, 1)] {
        let mut t = Test::new(&[0, 0]);
        t.apply(0, grant(0, 0));
        t.apply(1, grant(2, 0));
        t.wait(with_affinity(affinity), "affine");
        t.wait(plain(), "other");
        assert_eq!([t.serve(), t.serve()], [Some(("other", worker(1))), None]);
        t.apply(0, next);
        t.now += waited_ms * MS;
        assert_eq!(t.serve(), Some(("affine", worker(served))));
    }
}

#[test]
fn c_any_7_grpc_call_waits_for_an_http2_worker_and_blocks_no_other_call() {
    let mut t = Test::new(&[0, 0]);
    let grpc = Requirements {
        kind: CallKind::Grpc,
        ..plain()
    };
    t.worker(0).is_http1 = true;
    t.apply(0, grant(2, 0));
    assert_eq!(t.take(grpc.clone()), None);
    t.wait(grpc.clone(), "grpc");
    t.wait(plain(), "plain");
    assert_eq!([0, 1].map(|number| t.demand(number).waiting), [1, 2]);
    assert_eq!([t.serve(), t.serve()], [Some(("plain", worker(0))), None]);
    t.apply(1, grant(1, 0));
    assert_eq!(t.serve(), Some(("grpc", worker(1))));
    t.worker(1).is_http1 = true;
    assert!(t.take(grpc).is_some(), "it fails instead of waiting");
}

#[test]
fn c_eje_2_calls_leave_the_region_rather_than_use_an_ejected_worker() {
    let mut t = Test::new(&[0, 80]);
    t.pool.health.fail(worker(0), t.now);
    t.apply(0, grant(4, 0));
    t.wait(plain(), "call");
    assert_eq!([0, 1].map(|number| t.demand(number).waiting), [0, 1]);
    assert_eq!(t.serve(), None);
    t.worker(1).known.open = false;
    assert_eq!(t.serve(), Some(("call", worker(0))));
    t.worker(1).known.open = true;
    let retry = Requirements {
        except: Some(worker(1)),
        ..plain()
    };
    assert_eq!(
        t.pool.wait(user(1, 1), retry, 0, t.now, "retry").err(),
        Some(Fault::NoWorkerInTime)
    );
}

#[test]
fn c_eje_3_a_call_waits_for_the_credit_of_a_free_slot_in_the_region_of_a_stalled_worker() {
    let mut t = Test::new(&[0, 0, 80]);
    t.pool.health.stall(worker(0), t.now);
    [(0, 4), (1, 0), (2, 4)]
        .into_iter()
        .for_each(|(number, credits)| t.apply(number, grant(credits, 0)));
    t.wait(plain(), "call");
    assert_eq!(t.serve(), None);
    t.apply(
        1,
        Grant {
            active_elsewhere: 4,
            ..grant(0, 0)
        },
    );
    assert_eq!(t.serve(), Some(("call", worker(0))));
}

#[test]
fn c_que_2_calls_beyond_a_users_limit_wait_and_ask_for_no_credit() {
    let mut t = Test::new(&[0]);
    t.pool.shares.limit = Some(2);
    t.pool.shares.set_elsewhere(
        user(1, 1),
        &RemoteUsage {
            calls: 1,
            waits: Vec::new(),
        },
        t.now,
    );
    t.apply(0, grant(4, 0));
    let credit = t.take(plain()).unwrap();
    assert_eq!(t.take(plain()), None);
    t.wait(plain(), "limited");
    assert_eq!((t.demand(0).waiting, t.pool.waiting_for_slots()), (0, 0));
    t.pool.wait(user(1, 2), plain(), 0, t.now, "other").unwrap();
    assert_eq!([t.serve(), t.serve()], [Some(("other", worker(0))), None]);
    t.give_back(credit);
    assert_eq!(t.serve(), Some(("limited", worker(0))));
}

#[test]
fn only_node_reports_a_busy_workers_calls_only_if_its_credits_run_low() {
    let reported = |is_only_node| {
        let mut t = Test::new(&[0]);
        t.pool.is_only_node = is_only_node;
        t.worker(0).known.slots = 24;
        t.apply(0, grant(12, 0));
        Vec::from_iter(
            (1..=6).filter(|_| t.take(plain()).is_some() && t.pool.reports_load(worker(0))),
        )
    };
    assert_eq!(reported(true), [1, 5, 6]);
    assert_eq!(reported(false), [1, 2, 3, 4, 5, 6]);
}
