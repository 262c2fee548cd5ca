//! Tests of stateless versions (C-ANY): each call takes a free slot of any worker, or waits for one. Also covers affinity
//! headers, aborted calls, and workers that are killed or stopped.

use crate::calls::session_tokens::mint;
use crate::calls::support::{ABSORB, Fixture, HOLD, ONE_NODE, Reply, any_version, text};
use bytes::Bytes;
use futures::future::{join, join_all};
use h2::server::SendResponse;
use pontoon_ctl::exit::Code;
use pontoon_net::socket::TcpListener;
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::{Cluster, ECHO, Exit, Function, Sidecar, Sim, Worker, millis, run, secs};
use std::cell::Cell;
use std::collections::BTreeSet;
use tokio::time::{interval, timeout};

/// Makes a call that keeps a worker busy for 200 ms.
async fn slow_call(fixture: &Fixture, node: usize, function: &Function) -> Reply {
    fixture
        .post(node, &any_version(function, &[("x-delay-ms", "200")]))
        .await
}

/// Runs `scenario` while 10 clients call in a loop, at all nodes. Returns their responses.
async fn under_load(
    fixture: &Fixture,
    function: &Function,
    scenario: impl Future<Output = ()>,
) -> Vec<Reply> {
    let done = Cell::new(false);
    let client = async |number: usize| {
        let mut replies = Vec::new();
        while !done.get() {
            replies.push(slow_call(fixture, number % fixture.nodes.len(), function).await);
        }
        replies
    };
    let scenario = async {
        scenario.await;
        done.set(true);
    };
    let (replies, ()) = join(join_all((0..10).map(client)), scenario).await;
    replies.into_iter().flatten().collect()
}

/// Three nodes, and two HTTP/1.1 workers with three slots each.
async fn two_workers(sim: &Sim) -> (Fixture, Function, [Sidecar; 2]) {
    let fixture = Fixture::start(sim, &Cluster::ONE_REGION).await;
    let function = fixture
        .create("work", &["--slots", "3", "--stateless"])
        .await;
    let one = fixture.attach_http1(&function, "one", "eu").await;
    let two = fixture.attach_http1(&function, "two", "eu").await;
    (fixture, function, [one, two])
}

/// Waits until a worker has received `count` calls, and has a call in each of its three slots.
async fn await_busy(sim: &Sim, worker: &Worker, count: usize) {
    let is_busy =
        async || (worker.received().len() >= count && worker.in_flight() == 3).then_some(());
    sim.within(secs(5), "the worker is busy", is_busy).await;
}

#[test]
fn c_any_1_calls_beyond_the_slots_wait() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture
            .create("work", &["--slots", "2", "--stateless"])
            .await;
        let east = fixture.attach_http1(&function, "east", "us-east").await;
        let europe = fixture
            .attach_http1(&function, "europe", "eu-central")
            .await;
        let replies =
            join_all((0..30).map(|number| slow_call(&fixture, number % 3, &function))).await;
        for reply in &replies {
            assert_eq!(reply.json()["session"], reply.id());
            assert_eq!(reply.header("set-cookie"), None);
            // 30 calls in 4 slots are 8 rounds of 200 ms.
            assert!(reply.elapsed < secs(2), "{reply:?}");
        }
        assert_eq!(BTreeSet::from_iter(replies.iter().map(Reply::id)).len(), 30);
        assert_eq!([east.worker.peak(), europe.worker.peak()], [2, 2]);
        assert!(fixture.sessions().await.is_empty());
    });
}

#[test]
fn c_any_2_each_grpc_call_and_stream_has_its_own_id() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = fixture
            .serve("work", &["--slots", "8", "--stateless"])
            .await;
        let mut ids = BTreeSet::new();
        for node in 0..3 {
            let connection = fixture.connect(node).await;
            let mut id = String::new();
            for _ in 0..3 {
                // The id of the previous call is ignored.
                let response = connection
                    .sum(&function.headers(&[("nvcf-reqid", &id)]), 1)
                    .await;
                assert_eq!(response.sum(), 1);
                id = response.session();
                assert!(ids.insert(id.clone()));
            }
            let mut stream = connection.start(ECHO, &function.headers(&[]));
            assert_eq!(stream.exchange("hello").await.as_deref(), Some("hello"));
            stream.close();
            let end = stream.finish().await;
            assert!(end.is_ok() && ids.insert(end.session()), "{end:?}");
        }
    });
}

/// Proves C-SCH-3b.
#[test]
fn c_any_3_killed_worker_fails_only_the_calls_it_has_received() {
    run(async |sim| {
        let (fixture, function, [killed, survivor]) = two_workers(&sim).await;
        let scenario = async {
            await_busy(&sim, &killed.worker, 6).await;
            killed.worker.process().kill();
            let is_noticed = async || {
                killed
                    .listed()
                    .await
                    .is_none_or(|row| row["state"] != "ready")
                    .then_some(())
            };
            sim.within(secs(10), "the worker is not ready", is_noticed)
                .await;
            await_busy(
                &sim,
                &survivor.worker,
                survivor.worker.received().len() + 15,
            )
            .await;
        };
        let replies = under_load(&fixture, &function, scenario).await;
        let failed = replies.iter().filter(|reply| reply.status != 200);
        assert_eq!(Vec::from_iter(failed.map(|reply| reply.status)), [502; 3]);

        // A call that was sent to another worker is counted once.
        let Function {
            function,
            version,
            tenant,
            ..
        } = function;
        let series = format!(
            "function_request_total{{function_id=\"{function}\",function_version_id=\"{version}\",nca_id=\"{tenant}\"}}"
        );
        let counts = join_all(fixture.nodes.iter().map(|node| node.metric(&series))).await;
        assert_eq!(counts.iter().sum::<f64>(), replies.len() as f64);
    });
}

#[test]
fn c_any_4_stopping_a_sidecar_fails_no_call() {
    run(async |sim| {
        let (fixture, function, [stopped, other]) = two_workers(&sim).await;
        let scenario = async {
            await_busy(&sim, &stopped.worker, 6).await;
            stopped.process.terminate();
            assert_eq!(
                timeout(secs(5), stopped.process.exited()).await,
                Ok(Exit::default())
            );
            await_busy(&sim, &other.worker, other.worker.received().len() + 6).await;
        };
        for reply in under_load(&fixture, &function, scenario).await {
            assert_eq!(reply.status, 200, "{reply:?}");
        }
    });
}

#[test]
fn c_any_5_affinity_header_of_the_version_selects_the_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture
            .create(
                "work",
                &["--slots", "8", "--stateless", "--affinity", "header:X-User"],
            )
            .await;
        let versions = fixture
            .admin(&["version", "list", "--function", &function.function])
            .await;
        assert_eq!(versions[0]["policy"]["affinity"], "header:x-user");
        for name in ["one", "two", "three"] {
            fixture.attach_http1(&function, name, "eu").await;
        }
        // The default affinity header differs in each call, and must have no effect.
        let workers_of = async |user: &str, calls: usize| {
            let mut workers = BTreeSet::new();
            for number in 0..calls {
                let more = [
                    ("x-user", user),
                    ("x-pontoon-affinity", &number.to_string()),
                ];
                let reply = fixture.post(number % 3, &function.headers(&more)).await;
                workers.insert(text(&reply.json()["worker"]));
            }
            workers
        };
        assert!(workers_of("", 18).await.len() > 1);
        let mut all = BTreeSet::new();
        for user in [
            "ada",
            "bob",
            "cyd",
            "dan",
            "eve",
            "fay",
            "gus",
            "hal",
            &"x".repeat(10_000),
        ] {
            let workers = workers_of(user, 6).await;
            assert_eq!(workers.len(), 1, "{workers:?}");
            all.extend(workers);
        }
        assert!(all.len() > 1, "{all:?}");
    });
}

#[test]
fn c_err_17_absorbed_call_is_rejected() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("work", &["--stateless"]).await;
        for method in ["POST", "DELETE"] {
            let reply = fixture
                .http(0)
                .await
                .send(method, "/", &function.headers(&[ABSORB]))
                .await;
            reply.assert_error(400, "this function keeps no sessions");
        }
    });
}

#[test]
fn hop_by_hop_affinity_header_is_rejected() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        fixture.create("work", &["--stateless"]).await;
        let create = [
            "version",
            "create",
            "--function",
            "work",
            "--stateless",
            "--affinity",
            "header:keep-alive",
        ];
        let failure = fixture.nodes[0]
            .command(&create)
            .await
            .expect_err("a failure");
        assert_eq!(failure.code, Code::Usage);
        assert!(failure.text.contains("can't use keep-alive"), "{failure}");
    });
}

/// An HTTP/2 server that closes the connection after its response to `/close`. Other responses take a second.
async fn serve_and_close(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tasks::spawn(Kind::Worker, "connection", async move {
            let mut connection = h2::server::handshake(stream).await.ok()?;
            loop {
                let (request, mut respond) = connection.accept().await?.ok()?;
                if request.uri().path() == "/close" {
                    respond.send_response(http::Response::new(()), true).ok()?;
                    // Polling the connection flushes the response.
                    return timeout(millis(20), connection.accept())
                        .await
                        .ok()
                        .map(drop);
                }
                tasks::spawn(Kind::Worker, "response", respond_slowly(respond));
            }
        });
    }
}

async fn respond_slowly(mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let mut body = respond.send_response(http::Response::new(()), false)?;
    let mut ticks = interval(millis(100));
    for part in 0..10 {
        ticks.tick().await;
        body.send_data("part ".into(), part == 9)?;
    }
    Ok(())
}

#[test]
fn worker_closing_one_connection_does_not_abort_other_http_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create("work", &["--slots", "8", "--stateless"])
            .await;
        let worker = Worker::new(&sim, "work", "eu");
        let process = worker.machine().process("work");
        let listener = process
            .host()
            .enter(|| TcpListener::bind(Worker::ADDRESS.parse().expect("an address")));
        process.spawn(serve_and_close(listener.expect("a free port")));
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(1)
            .await;

        let headers = function.headers(&[]);
        let slow = fixture.http(0).await.send("GET", "/slow", &headers);
        for _ in 0..5 {
            sim.advance(millis(100)).await;
            assert_eq!(
                fixture
                    .http(0)
                    .await
                    .send("GET", "/close", &headers)
                    .await
                    .status,
                200
            );
        }
        assert_eq!(slow.await.body, "part ".repeat(10));
    });
}

/// Proves C-ANY-1c.
#[test]
fn c_any_1_aborted_call_exceeds_the_slots_only_until_the_worker_reads_its_reset() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture
            .create("app", &["--stateless", "--slots", "2"])
            .await;
        let worker = fixture.attach(&function, "app").await.worker;
        let first = fixture.connect(0).await;
        let second = fixture.connect(1).await;
        assert!(second.sum(&function.headers(&[]), 1).await.is_ok());
        let headers = function.headers(&[HOLD]);
        let aborted = first.sum(&headers, 1);
        sim.advance(secs(1)).await;

        // The worker will read the second node's connection first, and then the reset on the first one's.
        worker.process().pause();
        let calls = [(); 3].map(|()| second.sum(&headers, 1));
        sim.advance(secs(1)).await;
        drop(aborted);
        sim.advance(secs(1)).await;
        worker.process().resume();
        sim.advance(millis(1)).await;
        assert!(worker.peak() <= 3, "{}", worker.peak());
        assert_eq!((worker.in_flight(), worker.received().len()), (2, 4));
        drop(calls);
    });
}

#[test]
fn c_any_12b_token_may_not_choose_a_worker_although_its_key_may() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("work", &["--stateless"]).await;
        let key = fixture.with_key(&function, &["--may-mint"]).await;
        let token = mint(&fixture, &key, "ada", serde_json::json!({})).await;
        assert_eq!(fixture.post(0, &token.headers(&[])).await.status, 200);
        let chosen = [("x-pontoon-worker", "work")];
        for (caller, status) in [(&key, 200), (&token, 403)] {
            let reply = fixture.post(0, &caller.headers(&chosen)).await;
            assert_eq!(reply.status, status, "{reply:?}");
        }
    });
}
