//! The active process counts, limits and ends the calls that retired ones carry.

use super::Single;
use crate::support::small_cluster::{Call, WITHIN, create_function};
use crate::support::{cli, ops, turn, wait};
use pontoon_testing::{Algorithm, Issuer, SigningKey};
use serde_json::Value;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

const STATELESS: [&str; 3] = ["--stateless", "--slots", "2"];

fn sum(rows: &Value, field: &str) -> u64 {
    let rows = rows["rows"].as_array().expect("rows");
    rows.iter().filter_map(|row| row[field].as_u64()).sum()
}

#[test]
fn o_rld_3_carried_call_keeps_its_slot_and_counts_once() {
    let _turn = turn();
    let mut single = Single::start(&STATELESS);
    let first = single.hold("/held-1");
    single.node.reload();

    // The other slot stays in use, and a third call waits.
    let second = single.hold("/held-2");
    let waiting = single.call("/held-3");
    let waiting_calls = || {
        ops::page(&single.node.member.ops, "/metrics").filter(|(_, page)| {
            page.lines().any(|line| {
                line.contains("waiting") && line.contains("version") && line.ends_with(" 1")
            })
        })
    };
    wait::until(WITHIN, "a call waits", waiting_calls);
    single.node.reload();
    let listed = single.node.await_retired(2);
    assert_eq!(
        Vec::from_iter(listed.iter().map(|process| process["calls"].as_u64())),
        [0, 2, 1].map(Some),
        "{listed:?}"
    );
    assert_eq!(
        listed[2]["users"][0],
        format!("key {}", single.function.key_id)
    );
    assert_eq!(single.node.ask(&["node", "show", "n1"])["calls"], 3);
    assert_eq!(single.worker.count("/held-3"), 0);

    for (call, path) in [
        (first, "/held-1"),
        (second, "/held-2"),
        (waiting, "/held-3"),
    ] {
        single.worker.release(path);
        call.returns(200);
        assert_eq!(single.worker.count(path), 1);
    }
    assert_eq!(single.worker.peak(), 2);
    single.node.await_retired(0);
    assert_eq!(single.node.later_processes().len(), 1);
    assert_eq!(sum(&single.node.ask(&["usage"]), "calls"), 3);
    let (_, page) = ops::page(&single.node.member.ops, "/metrics").expect("metrics");
    let succeeded = page
        .lines()
        .filter(|line| line.starts_with("pontoon_function_calls_total") && !line.ends_with(" 0"));
    assert_eq!(
        Vec::from_iter(succeeded.filter_map(|line| line.rsplit(' ').next())),
        ["3"],
        "{page}"
    );
}

#[test]
fn o_rld_3_waiting_calls_are_not_charged_again() {
    let _turn = turn();
    let mut single = Single::start(&["--stateless", "--slots", "1"]);
    let mut calls = vec![single.hold("/held-0")];
    for number in 1..4 {
        calls.push(single.call(&format!("/held-{number}")));
        wait::until(WITHIN, "the call has arrived", || {
            (single.node.ask(&["node", "show", "n1"])["calls"] == number + 1).then_some(())
        });
    }
    // They would not pass this limit any more.
    single.node.ask(&[
        "tenant",
        "limit",
        &single.function.tenant,
        "--sessions",
        "1",
    ]);
    single.node.reload();

    single.call("/new").returns(429);
    for _ in &calls {
        let mut paths = (0..4).map(|number| format!("/held-{number}")).cycle();
        single
            .worker
            .release(&wait::until(WITHIN, "the worker has a call", || {
                paths
                    .by_ref()
                    .take(4)
                    .find(|path| single.worker.holds(path))
            }));
    }
    calls.into_iter().for_each(|call| drop(call.returns(200)));
}

#[test]
fn o_rld_1_call_that_has_queued_for_longer_than_wait_outlasts_reloads() {
    let _turn = turn();
    for kind in ["--stateless", "--window=0s"] {
        let mut single = Single::start(&[kind, "--slots", "1", "--wait", "2s", "--queue", "10m"]);
        let held = single.hold("/held");
        let queued = single.call("/short");
        wait::emulate_delay(Duration::from_secs(3));
        single.node.reload();
        single.node.reload();
        single.worker.release("/held");
        held.returns(200);
        queued.returns(200);
    }
}

#[test]
fn o_rld_1_http_1_0_client_of_a_retired_process_is_only_told_to_close() {
    let _turn = turn();
    let mut single = Single::start(&STATELESS);
    let mut socket = TcpStream::connect(&single.node.member.client).expect("a connection");
    socket.set_read_timeout(Some(WITHIN)).expect("a socket");
    let keys = single.function.keys(&[]).into_iter();
    let keys = String::from_iter(keys.map(|(name, value)| format!("{name}: {value}\r\n")));
    write!(socket, "POST /held HTTP/1.0\r\nhost: x\r\nconnection: keep-alive\r\ncontent-length: 0\r\n{keys}\r\n").expect("sent");
    single.worker.await_held("/held");
    single.node.reload();
    single.worker.release("/held");
    let text = std::io::read_to_string(socket).expect("a response");
    assert!(
        text.contains("connection: close\r\n") && !text.contains("keep-alive"),
        "{text}"
    );
}

#[test]
fn o_rld_4_process_that_makes_room_sends_no_goaway_during_a_call() {
    let _turn = turn();
    let mut single = Single::start(&["--stateless", "--slots", "8"]);
    let oldest = crate::support::raw::Connection::open(&single.node.member.client);
    let function = single.function.clone();
    let call = |path: &str| oldest.exchange("POST", path, &function.keys(&[])).status;
    assert_eq!(call("/short"), 200);
    single.node.reload();
    let mut calls = Vec::new();
    for number in 0..3 {
        calls.push(single.hold(&format!("/held-{number}")));
        single.node.reload();
    }
    // The connection is never idle, and has no old call.
    let Single { node, worker, .. } = &mut single;
    std::thread::scope(|scope| {
        let reload = scope.spawn(|| node.reload());
        let mut earlier = None;
        for number in 0.. {
            let path = format!("/held-short-{number}");
            let sent = path.clone();
            let response = scope.spawn(move || call(&sent));
            worker.await_held(&path);
            let mut ending = Vec::from_iter(earlier.replace((path, response)));
            ending.extend(earlier.take_if(|_| reload.is_finished()));
            for (path, response) in ending {
                worker.release(&path);
                assert_eq!(response.join().expect("no panic"), 200);
            }
            if earlier.is_none() {
                break;
            }
        }
    });
    single.node.await_retired(3);
}

#[test]
fn c_mem_3_retired_process_keeps_its_memory_budget() {
    let _turn = turn();
    let mut single = Single::start(&["--stateless", "--slots", "1", "--queue", "10m"]);
    single.node.settings = single
        .node
        .settings
        .clone()
        .with("limits.memory_bytes", 64 << 20);
    single.node.reload();
    let held = single.hold("/held");
    let runtime = pontoon_net::cores::runtime(2).build().expect("a runtime");
    let mut sender = runtime.block_on(async {
        let stream = pontoon_net::socket::dial(&single.node.member.client, WITHIN)
            .await
            .expect("a connection");
        let (sender, connection) = h2::client::handshake(stream).await.expect("a handshake");
        drop(runtime.spawn(connection));
        sender
    });
    let mut uploads = Vec::from_iter((0..300).map(|_| {
        let keys = single.function.keys(&[]).into_iter();
        let request = keys.fold(
            http::Request::post("http://x/short"),
            |request, (name, value)| request.header(name, value),
        );
        sender
            .send_request(request.body(()).expect("a request"), false)
            .expect("sent")
    }));
    wait::until(WITHIN, "the calls have arrived", || {
        (single.node.ask(&["node", "show", "n1"])["calls"] == 301).then_some(())
    });
    single.node.reload();

    // Only the retired process holds their windows.
    let body = bytes::Bytes::from(vec![0; 1 << 20]);
    for (_, upload) in &mut uploads {
        let _or_aborted = upload.send_data(body.clone(), true);
    }
    let first = futures::future::select_all(uploads.iter_mut().map(|(response, _)| response));
    let first = runtime.block_on(async { tokio::time::timeout(WITHIN, first).await });
    assert_eq!(
        first.expect("an abort").0.expect("a response").status(),
        502
    );
    single.worker.release("/held");
    held.returns(200);
}

#[test]
fn o_rld_3_session_end_revocation_and_deadline_abort_carried_calls() {
    let _turn = turn();
    let mut single = Single::start(&["--slots", "4"]);
    let aborted = |single: &Single, call: Call, path: &str| {
        assert_eq!(call.response().0, 502);
        wait::until(WITHIN, "the worker's connection closes", || {
            (!single.worker.holds(path)).then_some(())
        });
    };

    let call = single.hold("/held-ended");
    let sessions = single.node.ask(&["session", "list"]);
    single.node.reload();
    single.node.reload();
    assert_eq!(
        single.node.ask(&["session", "list"])[0]["slot"],
        sessions[0]["slot"]
    );
    single.node.ask(&[
        "session",
        "end",
        sessions[0]["request_id"].as_str().expect("an id"),
    ]);
    aborted(&single, call, "/held-ended");

    let _late = single.hold("/held-late");
    single.node.reload();
    let output = cli::run(
        single
            .node
            .reload_with(&single.node.settings)
            .args(["--deadline", "1s"]),
    );
    assert!(
        output.contains("only reread its certificates") && output.contains("end within 1s"),
        "{output}"
    );
    single.node.await_retired(0);
    wait::until(WITHIN, "the worker's connection closes", || {
        (!single.worker.holds("/held-late")).then_some(())
    });

    let call = single.hold("/held-revoked");
    single.node.reload();
    // Another tenant's key is not affected.
    let other = create_function(&single.node.member, "other", &STATELESS);
    single.node.ask(&["key", "revoke", &other.key_id]);
    assert!(single.worker.holds("/held-revoked"));
    single.node.ask(&["key", "revoke", &single.function.key_id]);
    aborted(&single, call, "/held-revoked");
}

#[test]
fn c_key_10_narrowed_trust_aborts_only_the_carried_calls_that_it_excludes() {
    let _turn = turn();
    let mut single = Single::start(&STATELESS);
    let key = SigningKey::new("key", Algorithm::Es256);
    let issuer = Issuer::start(vec![key.clone()]);
    let trust = [
        "tenant",
        "trust",
        "web",
        "--issuer",
        &issuer.url,
        "--audience",
        "calls",
    ];
    single.node.ask(&trust);
    let [excluded, _kept] = ["web", "ml"].map(|group| {
        let mut claims = issuer.claims("ada", "calls");
        claims["groups"] = group.into();
        let bearer = format!("Bearer {}", key.sign(&claims));
        let path = format!("/held-{group}");
        let headers = [
            ("authorization", &*bearer),
            ("function-id", &single.function.function),
        ];
        let call = Call::send(&single.node.member.client, &path, &headers);
        single.worker.await_held(&path);
        call
    });
    single.node.reload();
    single.node.reload();
    single
        .node
        .ask(&[&trust[..], &["--claim", "groups=ml"]].concat());
    assert_eq!(excluded.response().0, 502);
    assert!(single.worker.holds("/held-ml"));
}

#[test]
fn o_rld_4_fifth_retired_process_needs_one_without_a_stream_or_a_deadline() {
    let _turn = turn();
    let mut single = Single::start(&["--stateless", "--slots", "8"]);
    // An idle connection keeps the first process.
    let idle = crate::support::raw::Connection::open(&single.node.member.client);
    assert_eq!(
        idle.exchange("POST", "/short", &single.function.keys(&[]))
            .status,
        200
    );
    single.node.reload();
    let mut calls = Vec::new();
    for number in 0..4 {
        calls.push(single.hold(&format!("/held-{number}")));
        single.node.reload();
    }
    let listed = single.node.await_retired(4);
    assert!(
        listed
            .iter()
            .all(|process| process["pid"] != single.node.member.process().pid()),
        "{listed:?}"
    );

    let error = cli::fail(75, &mut single.node.changed());
    assert!(error.contains("--deadline"), "{error}");
    cli::run(single.node.changed().args(["--deadline", "10m"]));
    for (number, call) in calls.into_iter().enumerate() {
        single.worker.release(&format!("/held-{number}"));
        call.returns(200);
    }
    single.node.await_retired(0);
}

/// Proves O-WHY-1b.
#[test]
fn o_cal_2_calls_and_events_survive_two_reloads() {
    let _turn = turn();
    let mut single = Single::start(&["--slots", "2", "--protect", "10m"]);
    let headers = single.function.keys(&[("x-pontoon-session", "room")]);
    let response = crate::support::raw::exchange(&single.node.member.client, "GET", "/", &headers);
    let lost = response.header("nvcf-reqid").to_owned();
    single.node.ask(&["session", "end", &lost]);
    let _open = single.hold("/held-1");
    let results = |single: &Single| {
        let listed = single.node.ask(&["calls"]);
        let calls = listed["calls"].as_array().expect("a list").iter();
        Vec::from_iter(calls.map(|call| call["result"].as_str().expect("a result").to_owned()))
    };
    wait::until(WITHIN, "both calls are listed", || {
        (results(&single) == ["open", "ok"]).then_some(())
    });
    let before = single.node.ask(&["session", "explain", "room"]);
    single.node.reload();
    single.node.reload();

    assert_eq!(results(&single), ["open", "ok"]);
    let after = single.node.ask(&["session", "explain", "room"]);
    for field in [
        "request_id",
        "reason",
        "worker",
        "function",
        "version",
        "key_id",
    ] {
        assert_eq!(after[field], before[field], "{field}");
    }
    let count = |explained: &serde_json::Value| explained["happenings"].as_array().map(Vec::len);
    assert!(
        after["reason"] == "operator" && count(&after) >= count(&before),
        "{after}"
    );
}
