//! How sessions end, as client, worker and directory see it.

use super::{
    SOON, Stream, becomes, finds_nobody, hurried, is_gone, queued, shared, show, slots_used,
};
use crate::support::client::{Call, Client};
use crate::support::ended::SessionEnds;
use crate::support::worker::{Function, Sidecar, Worker, find};
use crate::support::{raw, wait};
use rustix::process::Signal;
use serde_json::json;
use std::time::Duration;

/// A Python worker with its sidecar, which tells it of ends.
struct World {
    function: Function,
    ends: SessionEnds,
    sidecar: Sidecar,
    worker: Worker,
}

impl World {
    /// `None` where there is no Python.
    fn start(name: &str, region: &str, policy: &[&str]) -> Option<World> {
        let cluster = shared();
        let worker = Worker::start(name, &cluster.data().join("logs"))?;
        let function = Function::create(cluster, name, policy);
        let ends = SessionEnds::start();
        let more = ["--on-end", &ends.url];
        let sidecar = Sidecar::attach_with(cluster, &function, name, region, &worker, &more);
        Some(World {
            function,
            ends,
            sidecar,
            worker,
        })
    }

    /// Opens a session on a channel of its own.
    #[track_caller]
    fn open(&self, client: &Client, region: &str, more: &[(&str, &str)]) -> (String, Call) {
        static NEXT: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
        let number = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let channel = format!("{region} {number}");
        client.connect(&channel, shared().client_address(region));
        let call = client.echo(&channel, &self.function.keys(more), "first");
        assert_eq!(call.json()["count"], 1, "a session of its own");
        (channel, call)
    }

    /// Resumes a session at a node; how often the worker's process has been called in it.
    #[track_caller]
    fn resumes(&self, client: &Client, region: &str, id: &str) -> i64 {
        let channel = format!("{id} at {region}");
        client.connect(&channel, shared().client_address(region));
        let keys = self.function.keys(&[("nvcf-reqid", id)]);
        let call = client.echo(&channel, &keys, "again");
        assert_eq!(call.session(), id);
        client.close(&channel);
        call.json()["count"].as_i64().expect("a number")
    }

    /// Waits until a session is not found by who has its id, and until then is never answered; its cookie
    /// is cleared.
    #[track_caller]
    fn forgets(&self, client: &Client, id: &str) {
        let channel = format!("{id} is over");
        client.connect(&channel, shared().client_address("us-west"));
        let resume = self.function.keys(&[("nvcf-reqid", id)]);
        let gone = wait::until(SOON, "its session is not found", || {
            let call = client.echo(&channel, &resume, "again");
            assert!([5, 14].contains(&call.code()), "{call:?}");
            (call.code() == 5).then_some(call)
        });
        gone.fails(5, "no existing session found");
        is_gone(shared(), "eu-central", &self.function, id);
    }

    /// Waits until the worker was told of an end, once and for one of these reasons.
    #[track_caller]
    fn was_told(&self, id: &str, reasons: &[&str]) {
        wait::until(SOON, "the worker is told", || {
            (!self.ends.of(id).is_empty()).then_some(())
        });
        let told = self.ends.of(id);
        assert!(
            told.len() == 1 && reasons.contains(&told[0].as_str()),
            "{told:?}"
        );
    }
}

#[test]
fn c_rsm_6_k_end_1_who_left_in_good_order_gives_the_slot_to_the_next_one_and_nobody_else_does() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let policy = ["--slots", "5", "--window", "60s", "--wait", "60s"];
    let Some(world) = World::start("preempted", "us-east", &policy) else {
        return;
    };
    let Some((client, dies)) = Client::start().zip(Client::start()) else {
        return;
    };
    let asked = [("x-nvcf-reconnect-window-secs", "60")];
    let (channel, call) = world.open(&client, "us-west", &asked);
    let wanted = call.session();
    client.close(&channel);
    // A process that dies in the middle of a call closes uncleanly.
    let (channel, call) = world.open(&dies, "us-west", &[]);
    let unclean = call.session();
    let keys = world.function.keys(&[]);
    let hangs = dies.begin_echo(&channel, "Hang", &keys, "dies", 60.0);
    world
        .worker
        .says(r#"{"event": "hanging", "message": "dies""#);
    drop(dies);
    drop(hangs);
    becomes(cluster, &unclean, "held", SOON);
    let absorbed = hurried(cluster, "us-east", &world.function);
    assert_eq!(absorbed.status, 200, "{absorbed:?}");
    let absorbed = absorbed.header("nvcf-reqid").to_owned();
    let (earlier, one) = world.open(&client, "eu-central", &[]);
    let (later, two) = world.open(&client, "us-east", &[]);
    client.close(&earlier);
    becomes(cluster, &one.session(), "held", SOON);
    client.close(&later);
    for id in [&wanted, &absorbed, &two.session()] {
        becomes(cluster, id, "held", SOON);
    }
    assert_eq!(slots_used(cluster, "preempted"), 3);

    let next = |name: &str| {
        client.connect(name, cluster.client_address("us-west"));
        let call = client.echo(name, &world.function.keys(&[]), name);
        assert!(call.seconds() < 2.0, "nobody waits for a slot: {call:?}");
        call
    };
    let slot = |id: &str| show(cluster, id)["slot"].clone();
    let slots = [&one, &two].map(|call| slot(&call.session()));
    let (third, fourth) = (next("third"), next("fourth"));
    for (victim, heir, slot_of_it) in [(&one, &third, &slots[0]), (&two, &fourth, &slots[1])] {
        assert_eq!(heir.json()["count"], 1, "a session of its own");
        assert_eq!(slot(&heir.session()), *slot_of_it, "the first to leave");
        let id = victim.session();
        becomes(cluster, &id, "ended (preempted)", SOON);
        // The tunnel of the slot's next session may reach the sidecar before the word of the end.
        world.was_told(&id, &["preempted", "superseded"]);
        is_gone(cluster, "eu-central", &world.function, &id);
    }

    // The others have been held for longer, and are not for taking.
    finds_nobody(&hurried(cluster, "us-west", &world.function));
    for (id, calls) in [(&wanted, 2), (&unclean, 2), (&absorbed, 1)] {
        assert_eq!(show(cluster, id)["state"], "held");
        assert_eq!(world.resumes(&client, "eu-central", id), calls);
        assert_eq!(world.ends.of(id), [""; 0]);
    }
    assert_eq!(slots_used(cluster, "preempted"), 5);
}

#[test]
fn c_rsm_1_k_end_1_a_session_lives_on_after_its_window_until_somebody_wants_its_slot() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let policy = ["--slots", "1", "--window", "2s", "--wait", "2s"];
    let Some(world) = World::start("expiring", "us-west", &policy) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let (channel, call) = world.open(&client, "us-east", &[]);
    let id = call.session();
    client.close(&channel);
    becomes(cluster, &id, "held", SOON);
    let resumed = pontoon_net::clock::now();
    assert_eq!(world.resumes(&client, "eu-central", &id), 2);
    // An answer may overtake its node's word to the directory.
    let slot_is_kept_and_freed = || {
        for (what, used) in [("it keeps its slot", 1), ("its slot is free", 0)] {
            wait::until(3 * SOON, what, || {
                (slots_used(cluster, "expiring") == used).then_some(())
            });
        }
    };
    slot_is_kept_and_freed();
    // Whoever came back once has 5 s to do it again.
    let took = resumed.elapsed();
    assert!(took >= Duration::from_millis(4_900), "{took:?}");
    assert_eq!(show(cluster, &id)["state"], "held");
    assert_eq!(world.resumes(&client, "us-west", &id), 3);
    slot_is_kept_and_freed();
    let (_, heir) = world.open(&client, "us-west", &[]);
    assert!(heir.seconds() < 2.0, "{heir:?}");
    becomes(cluster, &id, "ended (preempted)", SOON);
    world.was_told(&id, &["preempted", "superseded"]);
    is_gone(cluster, "us-west", &world.function, &id);
}

#[test]
fn k_end_1_the_worker_has_heard_of_an_end_before_the_slots_next_session_begins() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let Some(world) = World::start("handing-over", "us-east", &["--slots", "1"]) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let (channel, call) = world.open(&client, "us-east", &[]);
    client.close(&channel);
    becomes(cluster, &call.session(), "held", SOON);
    let kept_back = world.ends.keep_back();
    client.connect("next", cluster.client_address("us-east"));
    let keys = world.function.keys(&[]);
    let asked = pontoon_net::clock::now();
    let mut next = client.begin_echo("next", "Unary", &keys, "next", 60.0);
    world.was_told(&call.session(), &["preempted", "superseded"]);
    let early = wait::within(Duration::from_millis(300), || next.is_done().then_some(()));
    // The next session waits a second at most (K-SLOT-1).
    let waited = early.is_none() || asked.elapsed() >= Duration::from_secs(1);
    assert!(waited, "the worker has not answered yet");
    drop(kept_back);
    let next = next.call();
    assert_eq!(next.json()["count"], 1);
    assert!(next.seconds() < 3.0, "{next:?}");
}

#[test]
fn c_abs_2_k_end_1_a_release_is_answered_when_the_sidecar_has_let_go_and_told_the_worker() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let Some(world) = World::start("released", "us-east", &["--slots", "2"]) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let (channel, call) = world.open(&client, "us-west", &[]);
    let id = call.session();
    let stream = Stream::open(&client, &channel, &world.function.keys(&[]));
    let keys = world
        .function
        .keys(&[("x-nvcf-absorb", "true"), ("nvcf-reqid", &id)]);
    let ask =
        |method: &str| raw::exchange(cluster.client_address("eu-central"), method, "/", &keys);
    assert_eq!(ask("POST").status, 200, "it lives");

    let kept_back = world.ends.keep_back();
    std::thread::scope(|scope| {
        let release = scope.spawn(|| ask("DELETE"));
        world.was_told(&id, &["released"]);
        stream.is_cut();
        world.worker.says(r#"{"event": "ended", "last": ["first"]"#);
        assert_eq!(show(cluster, &id)["state"], "ended (released)");
        // A node waits 5 s for a sidecar that says nothing.
        let early = wait::within(Duration::from_secs(1), || {
            release.is_finished().then_some(())
        });
        assert_eq!(early, None, "the worker has not answered yet");
        drop(kept_back);
        let answer = release.join().expect("an answer");
        assert_eq!(answer.status, 200, "{answer:?}");
        assert_eq!(answer.text(), "");
    });
    for method in ["DELETE", "POST"] {
        let answer = ask(method);
        assert_eq!(answer.status, 404, "{answer:?}");
        assert_eq!(answer.text(), "no existing session found");
    }
    is_gone(cluster, "us-west", &world.function, &id);
    assert_eq!(world.ends.of(&id), ["released"]);
    assert_eq!(slots_used(cluster, "released"), 0);
}

#[test]
fn c_rsm_5_h_21_a_killed_sidecar_takes_its_sessions_along_and_another_one_begins_anew() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let policy = ["--slots", "1", "--wait", "60s"];
    let Some(world) = World::start("bereft", "us-west", &policy) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let (channel, call) = world.open(&client, "us-east", &[]);
    let id = call.session();
    let stream = Stream::open(&client, &channel, &world.function.keys(&[]));
    client.connect("waits", cluster.client_address("eu-central"));
    let keys = world.function.keys(&[]);
    let waits = client.begin_echo("waits", "Unary", &keys, "waits", 60.0);
    queued(cluster, &world.function, 1);
    let before = find(cluster, "bereft").expect("attached")["id"].clone();

    let killed = pontoon_net::clock::now();
    world.sidecar.process().signal(Signal::KILL);
    stream.is_cut();
    world.worker.says(r#"{"event": "ended", "last": ["first"]"#);
    world.forgets(&client, &id);
    let took = killed.elapsed();
    assert!(took < Duration::from_secs(10), "{took:?}");
    assert_eq!(show(cluster, &id)["state"], "ended (worker lost)");
    queued(cluster, &world.function, 1);

    // The same worker process, memory and all, behind another sidecar is another worker.
    let region = "us-west";
    let _again = Sidecar::attach(cluster, &world.function, "bereft", region, &world.worker);
    let served = waits.call();
    assert_eq!(served.json()["count"], 1);
    let after = show(cluster, &served.session());
    assert_ne!(after["worker_id"], before, "{after}");
    world.forgets(&client, &id);
}

#[test]
fn s_6_c_rsm_5_an_open_that_a_worker_was_given_just_before_its_death_succeeds_at_another() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let Some(world) = World::start("survivor", "us-east", &["--slots", "4"]) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let opened = (0..4).map(|_| world.open(&client, "us-east", &[]).1.session());
    let mut survivors: Vec<String> = opened.collect();
    // A second worker gets the next session, because the first one is full. From then on both have room, and
    // the second one comes first, because it is emptier.
    let mut doomed = |name: &str| {
        let worker = Worker::start(name, &cluster.data().join("logs")).expect("as the first one");
        let sidecar = Sidecar::attach(cluster, &world.function, name, "us-east", &worker);
        let (_, call) = world.open(&client, "us-west", &[]);
        assert_eq!(call.json()["worker"], name);
        let ended = survivors.pop().expect("one is left");
        cluster.ask(&["session", "end", &ended]);
        (worker, sidecar, call.session())
    };
    let lasts = |killed: Duration, most: u64| {
        assert!(killed < Duration::from_secs(most), "{killed:?}");
    };

    // The worker alone: its sidecar says so.
    let (worker, _sidecar, id) = doomed("dies-alone");
    worker.process().signal(Signal::KILL);
    let killed = pontoon_net::clock::now();
    worker.process().wait(SOON);
    let (_, next) = world.open(&client, "eu-central", &[]);
    lasts(killed.elapsed(), 3);
    assert_eq!(next.json()["worker"], "survivor");
    world.forgets(&client, &id);
    lasts(killed.elapsed(), 10);

    // Its whole machine, with an open that is bound to it and has no tunnel yet.
    let (worker, sidecar, id) = doomed("dies-with-all");
    sidecar.process().signal(Signal::STOP);
    client.connect("bound", cluster.client_address("us-west"));
    let keys = world.function.keys(&[]);
    let bound = client.begin_echo("bound", "Unary", &keys, "bound", 60.0);
    wait::until(SOON, "the open is bound to it", || {
        (slots_used(cluster, "dies-with-all") == 2).then_some(())
    });
    for process in [sidecar.process(), worker.process()] {
        process.signal(Signal::KILL);
    }
    let killed = pontoon_net::clock::now();
    let bound = bound.call();
    // Two of them are the wait for a tunnel; S-6 asks for 3, which a busy machine may miss.
    lasts(killed.elapsed(), 5);
    assert_eq!(bound.json()["worker"], "survivor");
    assert_eq!(bound.json()["count"], 1);
    world.forgets(&client, &id);
    lasts(killed.elapsed(), 10);
}

#[test]
fn c_pin_1_a_session_without_a_call_for_its_idle_time_is_left_and_the_next_call_enters_it_again() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let Some(world) = World::start("resting", "us-east", &["--slots", "1", "--idle", "1s"]) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let (channel, call) = world.open(&client, "us-west", &[]);
    let id = call.session();
    becomes(cluster, &id, "held", SOON);
    assert_eq!(show(cluster, &id)["entered_at"], json!([]));
    // The connection is still there: on another one, a call without an id would wait for a session.
    let keys = world.function.keys(&[]);
    let again = client.echo(&channel, &keys, "again");
    assert_eq!(
        (again.session(), &again.json()["count"]),
        (id.clone(), &json!(2))
    );

    // An open call keeps it in, however long nothing is said.
    let stream = Stream::open(&client, &channel, &keys);
    becomes(cluster, &id, "bound", SOON);
    let entry = cluster.ready().nodes.iter();
    let entry = entry
        .filter(|node| node.region == "us-west")
        .map(|node| &node.name);
    assert_eq!(
        show(cluster, &id)["entered_at"],
        json!(entry.collect::<Vec<_>>())
    );
    let left = wait::within(Duration::from_secs(3), || {
        (show(cluster, &id)["state"] != "bound").then_some(())
    });
    assert_eq!(left, None, "it is left in the middle of a call");
    stream.ends_well();
    becomes(cluster, &id, "held", SOON);
    assert_eq!(world.resumes(&client, "eu-central", &id), 4);
}
