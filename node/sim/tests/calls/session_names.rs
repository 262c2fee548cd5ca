//! Tests of named sessions: callers that send the same name share a session, which the first one creates (C-NAM).

use crate::calls::support::{
    ABSORB, App, Fixture, NAME, NO_SESSION, ONE_NODE, Reply, any_version, cookie, text,
};
use futures::future::join_all;
use pontoon_sim::{Cluster, Function, millis, run, secs};
use std::collections::BTreeSet;
use tokio::time::timeout;

const ROOMS: [&str; 4] = ["--slots", "32", "--session-key", "query:room"];

async fn enter(fixture: &Fixture, node: usize, caller: &Function, name: &str) -> Reply {
    fixture
        .get(node, "/", &any_version(caller, &[(NAME, name)]))
        .await
}

/// Proves C-NAM-2b.
#[test]
fn c_nam_1_racing_callers_of_all_regions_get_one_session_despite_weights() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let first = fixture.create("rooms", &ROOMS).await;
        let second = first.add_version(&fixture.cluster, &ROOMS).await;
        for (version, name) in [(&first, "first"), (&second, "second")] {
            fixture
                .admin(&["version", "set", &version.version, "--regions", "us-west"])
                .await;
            App::attach_in(&fixture, version, name, "us-west").await;
        }
        let weights = [&first, &second].map(|version| format!("{}=1", version.version));
        fixture
            .admin(&["function", "weigh", "rooms", &weights[0], &weights[1]])
            .await;
        let mut sessions = BTreeSet::new();
        let mut workers = BTreeSet::new();
        for room in (0..12).map(|number| format!("room {number}")) {
            let replies =
                join_all((0..6).map(|caller| enter(&fixture, caller % 3, &first, &room))).await;
            let ids: BTreeSet<String> = replies.iter().map(Reply::id).collect();
            assert_eq!(ids.len(), 1, "{room}");
            assert_eq!(replies[0].json()["headers"][NAME], room);
            workers.insert(text(&replies[0].json()["worker"]));
            sessions.extend(ids);
        }
        assert_eq!(
            (
                sessions.len(),
                fixture.sessions().await.len(),
                workers.len()
            ),
            (12, 12, 2)
        );

        let mut statuses = Vec::new();
        for version in [&first, &second] {
            statuses.push(
                fixture
                    .get(0, "/", &version.headers(&[(NAME, "room 0")]))
                    .await
                    .status,
            );
        }
        statuses.sort();
        assert_eq!(
            statuses,
            [200, 404],
            "the other version gets no second session of that name"
        );
    });
}

#[test]
fn c_nam_1_callers_wait_for_the_same_slot_and_survive_the_first_one_leaving() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.create("rooms", &[]).await;
        let connections = join_all([0, 1, 2].map(|node| fixture.http(node))).await;
        let send =
            |node: usize| connections[node].send("GET", "/", &function.headers(&[(NAME, "room")]));
        let first = send(0);
        sim.advance(millis(200)).await;
        let others = [send(1), send(2)];
        sim.advance(millis(200)).await;
        drop(first);
        App::attach(&fixture, &function, "late").await;
        let replies = join_all(others).await;
        assert_eq!(replies[0].id(), replies[1].id());
    });
}

/// Proves C-NAM-2b.
#[test]
fn c_nam_2_c_rid_5_c_err_23_name_has_several_sources_and_is_exact() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("rooms", &ROOMS).await;
        App::attach(&fixture, &function, "app").await;
        let connection = fixture.http(0).await;
        let get = async |target: &str, headers: &[(&str, &str)]| {
            connection
                .send("GET", target, &function.headers(headers))
                .await
        };
        let pinned = get("/", &[]).await.id();
        let room = get("/", &[(NAME, "a b/ü")]).await.id();
        assert_ne!(room, pinned);
        assert_eq!(
            get("/?x=1&room=a+b%2F%C3%BC", &[("cookie", &cookie(&pinned))])
                .await
                .id(),
            room
        );
        assert_eq!(get("/?room=other", &[(NAME, "a b/ü")]).await.id(), room);
        assert_eq!(get("/?room=", &[]).await.id(), pinned);
        let by_id = get("/", &[(NAME, "a b/ü"), ("nvcf-reqid", &pinned)]).await;
        assert!(by_id.id() == pinned && by_id.json()["headers"][NAME].is_null());
        let by_item = get("/", &[("sec-websocket-protocol", "x-pontoon-session.x.y")])
            .await
            .id();
        assert_eq!(get("/?room=x.y", &[]).await.id(), by_item);

        let longest = "n".repeat(255);
        assert_ne!(
            get("/", &[(NAME, &format!("{longest}a"))]).await.id(),
            get("/", &[(NAME, &format!("{longest}b"))]).await.id()
        );
        for invalid in [format!("{longest}ab"), "%ff".into(), "a%0Ab".into()] {
            let reply = get(&format!("/?room={invalid}"), &[]).await;
            assert!(
                reply.status == 400 && reply.body.starts_with("malformed session name"),
                "{reply:?}"
            );
        }

        let by_header = fixture
            .create_sibling(
                &function,
                "documents",
                &["--slots", "2", "--session-key", "header:X-Document"],
            )
            .await;
        App::attach(&fixture, &by_header, "documents").await;
        let document = fixture
            .get(0, "/", &by_header.headers(&[("x-document", "a b/ü")]))
            .await
            .id();
        assert!(document != room && document == enter(&fixture, 0, &by_header, "a b/ü").await.id());
    });
}

#[test]
fn c_nam_2_name_is_per_tenant_and_on_private_versions_per_owner() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let public = fixture.create("public", &ROOMS).await;
        let private = fixture
            .create_sibling(&public, "private", &["--private", "--slots", "8"])
            .await;
        let guest = fixture.create("guest", &[]).await;
        for (function, name, expected) in [(&public, "public", 2), (&private, "private", 3)] {
            App::attach(&fixture, function, name).await;
            fixture
                .admin(&["function", "share", name, "--tenant", "guest"])
                .await;
            let guest = Function {
                bearer: guest.bearer.clone(),
                ..function.clone()
            };
            let callers = [
                function.clone(),
                fixture.with_key(function, &["--subject", "bob"]).await,
                guest,
            ];
            let replies = join_all(
                callers
                    .iter()
                    .chain(&callers)
                    .map(|caller| enter(&fixture, 0, caller, "room")),
            )
            .await;
            assert_eq!(
                replies.iter().map(Reply::id).collect::<BTreeSet<_>>().len(),
                expected,
                "{name}"
            );
        }
        assert!(
            fixture
                .admin_error(&["session", "explain", "room"])
                .await
                .contains("give the id of one")
        );
    });
}

#[test]
fn c_nam_3_names_open_elsewhere_after_the_loss_of_their_region() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture.create("rooms", &ROOMS).await;
        let home = &fixture.nodes[0];
        let first = fixture.attach_in(&function, "first", &home.region).await;
        App::attach_in(&fixture, &function, "second", &fixture.nodes[1].region).await;
        let open = async |node: usize, name: &str| {
            let headers = function.headers(&[(NAME, name), ABSORB]);
            let connection = fixture.http(node).await;
            connection.send("POST", "/", &headers).await.id()
        };
        let region = async |id: &str| text(&fixture.session(id).await["region"]);
        let lobby = open(0, "lobby").await;
        assert_eq!(
            region(&open(1, "hall").await).await,
            fixture.nodes[1].region
        );

        home.power_off();
        sim.network()
            .set_isolated(first.worker.machine().ip(), true);
        // New names keep arriving while the old one waits for its worker.
        let arrive = async |number: usize| {
            sim.advance(secs(5 + number as u64)).await;
            open(1 + number % 2, &format!("room {}", number / 2)).await
        };
        let ids = join_all((0..40).map(arrive)).await;
        assert!(ids.chunks(2).all(|pair| pair[0] == pair[1]), "{ids:?}");
        let moved = open(2, "lobby").await;
        assert_ne!(moved, lobby);
        let reply = enter(&fixture, 1, &function, "lobby").await;
        assert!(reply.id() == moved && reply.json()["worker"] == "second");
    });
}

#[test]
fn c_nam_3_first_name_waits_for_a_worker_in_any_region() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture.create("rooms", &ROOMS).await;
        let attach = async {
            sim.advance(secs(2)).await;
            App::attach_in(&fixture, &function, "far", &fixture.nodes[2].region).await
        };
        let (reply, _) = futures::join!(enter(&fixture, 0, &function, "room"), attach);
        assert_eq!(reply.json()["worker"], "far");
    });
}

#[test]
fn c_nam_3_names_use_the_slots_of_all_regions_and_their_claims_are_released() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture
            .create("rooms", &["--slots", "3", "--protect", "60s"])
            .await;
        for node in &fixture.nodes {
            App::attach_in(&fixture, &function, &node.region, &node.region).await;
        }
        let mut ids = BTreeSet::new();
        for room in (0..9).map(|number| format!("room {number}")) {
            let replies =
                join_all((0..3).map(|node| enter(&fixture, node, &function, &room))).await;
            assert!(
                replies.iter().all(|reply| reply.elapsed < secs(2)),
                "{replies:?}"
            );
            ids.extend(replies.iter().map(Reply::id));
        }
        assert_eq!(ids.len(), 9);
        let claims = || -> usize {
            let regions = fixture.nodes[0].groups().expect("running").regions();
            regions
                .iter()
                .map(|(_, group)| group.state().claims().count())
                .sum()
        };
        assert_eq!(claims(), 6);
        join_all(ids.iter().map(|id| fixture.end_session(id))).await;
        sim.advance(secs(12)).await;
        assert_eq!(claims(), 0);
    });
}

#[test]
fn c_nam_3_h_43_names_stay_unique_after_the_removal_of_their_region() {
    run(async |sim| {
        let members = [("a", "eu"), ("b", "us"), ("c", "ap"), ("d", "af")];
        let fixture = Fixture::start(&sim, &members).await;
        let function = fixture.create("rooms", &ROOMS).await;
        for region in ["af", "eu", "us"] {
            App::attach_in(&fixture, &function, region, region).await;
        }
        enter(&fixture, 3, &function, "first").await.id();
        let room = enter(&fixture, 0, &function, "room").await.id();
        fixture.nodes[3].stop().await;
        fixture.admin(&["node", "remove", "d", "--force"]).await;
        let remove = async || {
            fixture.nodes[0]
                .try_admin(&["region", "remove", "af", "--force"])
                .await
                .ok()
        };
        sim.until("the region is removed", remove).await;
        sim.advance(secs(1)).await;
        let replies = join_all((0..3).map(|node| enter(&fixture, node, &function, "first"))).await;
        assert_eq!(
            replies.iter().map(Reply::id).collect::<BTreeSet<_>>().len(),
            1
        );
        assert_eq!(enter(&fixture, 1, &function, "room").await.id(), room);
    });
}

/// Proves C-NAM-3b and C-NAM-3d.
#[test]
fn c_nam_3_c_rsm_8_partitioned_node_serves_a_named_session_only_for_the_grace_period() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture
            .create("rooms", &["--slots", "2", "--grace", "8s"])
            .await;
        let [cut, one, other] = &fixture.nodes[..] else {
            unreachable!()
        };
        let sidecar = fixture.attach_in(&function, "near", &cut.region).await;
        let connection = fixture.http(0).await;
        let status = async |more| {
            connection
                .send("POST", pontoon_sim::SUM, &function.headers(more))
                .await
                .status
        };
        let statuses = async || [status(&[(NAME, "room")]).await, status(&[]).await];
        assert_eq!(statuses().await, [200, 200]);
        sim.network().partition(
            &[cut.ip(), sidecar.worker.machine().ip()],
            &[one.ip(), other.ip()],
        );
        sim.advance(secs(5)).await;
        assert_eq!(statuses().await, [200, 200]);
        sim.advance(secs(3)).await;
        assert_eq!(statuses().await, [503, 200]);
    });
}

/// Proves C-PIN-4b.
#[test]
fn c_pin_4_one_session_key_needs_no_region_in_a_cluster_with_one() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.create("app", &["--slots", "8"]).await;
        App::attach(&fixture, &function, "app").await;
        let user = fixture.with_key(&function, &["--one-session"]).await;
        let first = fixture.get(0, "/", &user.headers(&[])).await.id();
        assert_eq!(fixture.get(1, "/", &user.headers(&[])).await.id(), first);
    });
}

/// Proves C-NAM-4b.
#[test]
fn c_nam_4_ended_session_frees_its_name_and_operators_find_both() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.create("rooms", &ROOMS).await;
        App::attach(&fixture, &function, "app").await;
        let absorb = async |node, method| {
            fixture
                .http(node)
                .await
                .send(method, "/?room=lobby", &function.headers(&[ABSORB]))
                .await
        };
        let first = absorb(0, "POST").await.id();
        assert_eq!(
            [
                absorb(1, "POST").await.id(),
                enter(&fixture, 2, &function, "lobby").await.id()
            ],
            [&*first; 2]
        );
        enter(&fixture, 0, &function, "other").await.id();
        let listed = fixture.admin(&["session", "list", "--name", "lobby"]).await;
        assert!(
            listed[0]["request_id"] == *first
                && listed[0]["name"] == "lobby"
                && listed[1].is_null(),
            "{listed}"
        );

        let explain = async || {
            let explained = fixture.admin(&["session", "explain", "lobby"]).await;
            assert_eq!(explained["name"], "lobby");
            (
                text(&explained["request_id"]),
                explained["state"] == "ended",
            )
        };
        assert_eq!(explain().await, (first.clone(), false));
        assert_eq!(absorb(1, "DELETE").await.status, 200);
        absorb(2, "DELETE").await.assert_error(404, NO_SESSION);
        sim.advance(secs(1)).await;
        assert_eq!(explain().await, (first.clone(), true));
        let second = fixture
            .get(
                2,
                "/?room=lobby",
                &function.headers(&[("cookie", &cookie(&first))]),
            )
            .await
            .id();
        assert_ne!(second, first);
        assert_eq!(explain().await, (second, false));
    });
}

#[test]
fn c_rid_6_navigation_with_cookie_of_ended_session_gets_a_new_one() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("app", &["--slots", "8"]).await;
        App::attach(&fixture, &function, "app").await;
        let ended = fixture.get(0, "/", &function.headers(&[])).await.id();
        fixture.end_session(&ended).await;
        let stale = cookie(&ended);
        let html = ("accept", "text/html,application/xhtml+xml");
        let get = async |more: &[(&str, &str)]| {
            fixture
                .get(
                    0,
                    "/",
                    &function.headers(&[&[("cookie", &*stale)], more].concat()),
                )
                .await
        };
        for navigation in [("sec-fetch-mode", "navigate"), html] {
            let reply = get(&[navigation]).await;
            assert!(
                reply
                    .header("set-cookie")
                    .is_some_and(|set| set.starts_with(&cookie(&reply.id()))),
                "{reply:?}"
            );
        }
        for other in [
            &[("accept", "*/*")][..],
            &[("sec-fetch-mode", "cors"), html],
            &[html, ("nvcf-reqid", &ended)],
        ] {
            get(other).await.assert_error(404, NO_SESSION);
        }
    });
}

/// Proves C-NAM-5b.
#[test]
fn c_nam_5_path_segment_or_subject_names_the_session() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let session = async |caller: &Function, path: &str, name: &str| {
            let headers = caller.headers(&[]);
            let more = [(NAME, name)];
            let headers = [&headers[..], &more[..usize::from(!name.is_empty())]].concat();
            let received = fixture.get(0, path, &headers).await.json()["headers"].clone();
            (text(&received["nvcf-reqid"]), received[NAME].clone())
        };
        let flags = ["--slots", "8", "--session-key"];
        let rooms = fixture
            .create("rooms", &[&flags[..], &["path:2"]].concat())
            .await;
        App::attach(&fixture, &rooms, "rooms").await;
        let first = session(&rooms, "/ws/a%20b/x", "").await;
        assert_eq!(first.1, "a b");
        assert_eq!(session(&rooms, "/other/a%20b?c", "").await, first);
        assert_ne!(session(&rooms, "/ws/a+b", "").await.0, first.0);

        let minter = fixture.with_key(&rooms, &["--may-mint"]).await;
        let request = r#"{"function":"rooms","subject":"ada","name":"own"}"#;
        let connection = fixture.http(0).await;
        let bearer = [("authorization", &*minter.bearer)];
        let token = connection
            .post("/.pontoon/tokens", &bearer, request)
            .await
            .json();
        let bearer = format!("Bearer {}", text(&token["token"]));
        for (path, status) in [("/ws/own", 200), ("/ws/other", 403)] {
            let reply = fixture.get(0, path, &[("authorization", &bearer)]).await;
            assert_eq!(reply.status, status, "{path}");
        }

        let lab = fixture
            .create("lab", &[&flags[..], &["subject"]].concat())
            .await;
        App::attach(&fixture, &lab, "lab").await;
        let key = async |subject| fixture.with_key(&lab, &["--subject", subject]).await;
        let ada = key("ada").await;
        let again = key("ada").await;
        let bob = key("bob").await;
        let hers = session(&ada, "/", "").await;
        assert!(hers.1.is_null());
        assert_eq!(session(&again, "/", "another").await, hers);
        assert_ne!(session(&bob, "/", "ada").await.0, hers.0);
        let stolen = bob.headers(&[]);
        let stolen = [&stolen[..], &[("nvcf-reqid", &*hers.0)]].concat();
        assert_eq!(fixture.get(0, "/", &stolen).await.status, 404);
    });
}

/// Proves C-NAM-3b.
#[test]
fn c_nam_3c_preempted_name_waits_until_its_sidecar_confirms_or_its_worker_is_lost() {
    for (pause, confirms) in [(secs(3), true), (secs(20), false)] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let policy = ["--slots", "1", "--grace", "40s", "--wait", "90s"];
            let (function, sidecar) = fixture.serve("rooms", &policy).await;
            let room = function.headers(&[(NAME, "room")]);
            let old = fixture.post(0, &room).await.id();
            sim.advance(secs(60)).await;

            sidecar.process.pause();
            let connection = fixture.http(0).await;
            let _rival = connection.send("POST", "/", &function.headers(&[ABSORB]));
            sim.advance(secs(1)).await;
            let sessions = fixture.sessions().await;
            assert!(
                sessions.iter().all(|session| session["request_id"] != *old),
                "not preempted: {sessions:?}"
            );
            // One slot stays free even if the rival moves to another worker.
            for name in ["second", "third"] {
                fixture.attach(&function, name).await;
            }

            let mut next = connection.send("POST", pontoon_sim::SUM, &room);
            let early = timeout(pause, &mut next).await;
            assert!(early.is_err(), "{early:?}");
            if confirms {
                sidecar.process.resume();
            }
            let reply = next.await;
            assert_ne!(reply.id(), old);
            assert_eq!(reply.elapsed < secs(20), confirms, "{reply:?}");
        });
    }
}
