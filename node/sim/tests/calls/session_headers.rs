//! Tests of versions with `--session-header`, whose workers issue their own session ids, as MCP servers do (C-APP).

use crate::calls::support::{
    App, Fixture, Http, NAME, NO_SESSION, NO_WORKER, ONE_NODE, Reply, UNKNOWN_ID, cookie, text,
};
use pontoon_sim::{Cluster, Function, run, secs};

const HEADER: &str = "mcp-session-id";

async fn create(fixture: &Fixture, options: &[&str]) -> Function {
    fixture
        .create(
            "tools",
            &[&["--session-header", "Mcp-Session-Id"], options].concat(),
        )
        .await
}

/// Opens a session in which the worker issues `own`. Returns the response and the value that the client receives.
async fn initialize(connection: &Http, function: &Function, own: &str) -> (Reply, String) {
    let reply = connection
        .post(
            "/mcp",
            &function.headers(&[("x-respond", &format!("{HEADER}={own}"))]),
            "{}",
        )
        .await;
    let value = reply
        .header(HEADER)
        .unwrap_or_else(|| panic!("{reply:?}"))
        .to_owned();
    (reply, value)
}

/// Proves C-APP-1b.
#[test]
fn c_app_1_issued_value_reaches_its_session_from_any_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = create(&fixture, &["--slots", "8", "--shared"]).await;
        App::attach(&fixture, &function, "first").await;
        App::attach(&fixture, &function, "second").await;
        // One pooled connection serves all users.
        let pool = fixture.http(1).await;
        let mut users = Vec::new();
        for own in ["1", "1", "a.b.c", UNKNOWN_ID] {
            let (reply, value) = initialize(&pool, &function, own).await;
            assert_eq!(reply.header("set-cookie"), None);
            users.push((own, value, reply.id(), reply.json()["worker"].clone()));
        }
        assert_eq!(fixture.sessions().await.len(), 4);
        let others = cookie(&users[0].2);
        for (own, value, id, worker) in &users {
            for connection in [&pool, &fixture.http(0).await, &fixture.http(2).await] {
                let reply = connection
                    .post(
                        "/mcp",
                        &function.headers(&[(HEADER, value), ("cookie", &others), (NAME, "room")]),
                        "{}",
                    )
                    .await;
                let received = reply.json();
                assert_eq!(
                    (
                        &reply.id(),
                        &received["worker"],
                        text(&received["headers"][HEADER])
                    ),
                    (id, worker, own.to_string())
                );
            }
        }
        let by_id = function.headers(&[(HEADER, &users[1].1), ("nvcf-reqid", &users[2].2)]);
        assert_eq!(pool.send("GET", "/mcp", &by_id).await.id(), users[2].2);
        let by_cookie = pool
            .send("GET", "/mcp", &function.headers(&[("cookie", &others)]))
            .await;
        assert_ne!(by_cookie.id(), users[0].2);
        for invalid in [
            "1".to_owned(),
            users[0].2.clone(),
            format!("{}.", users[0].2),
            format!("{UNKNOWN_ID}.1"),
        ] {
            pool.send("GET", "/mcp", &function.headers(&[(HEADER, &invalid)]))
                .await
                .assert_error(404, NO_SESSION);
        }
    });
}

/// Proves C-APP-2b.
#[test]
fn c_app_2_session_ends_without_issued_value_or_with_accepted_delete() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = create(&fixture, &["--wait", "1s"]).await;
        App::attach(&fixture, &function, "only").await;
        let connection = fixture.http(0).await;
        // The only slot is free again after each of these.
        for _ in 0..3 {
            assert_eq!(
                connection
                    .send(
                        "GET",
                        "/.well-known/x",
                        &function.headers(&[("x-status", "404")])
                    )
                    .await
                    .status,
                404
            );
        }
        let abandoned = connection.send(
            "GET",
            "/mcp",
            &function.headers(&[crate::calls::support::HOLD]),
        );
        sim.advance(secs(1)).await;
        drop(abandoned);

        let (_, value) = initialize(&connection, &function, "own").await;
        let send = async |method, status| {
            connection
                .send(
                    method,
                    "/mcp",
                    &function.headers(&[(HEADER, &value), ("x-status", status)]),
                )
                .await
        };
        assert_eq!(send("DELETE", "405").await.status, 405);
        sim.advance(secs(1)).await;
        assert_eq!(send("GET", "200").await.status, 200);
        assert_eq!(send("DELETE", "200").await.status, 200);
        initialize(&connection, &function, "next").await;
        send("GET", "200").await.assert_error(404, NO_SESSION);
    });
}

#[test]
fn c_app_3_idle_session_keeps_its_slot_for_30_minutes_while_others_wait() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = create(&fixture, &["--wait", "1s"]).await;
        App::attach(&fixture, &function, "only").await;
        let (_, value) = initialize(&fixture.http(0).await, &function, "idle").await;
        for _ in 0..11 {
            sim.advance(secs(60)).await;
            fixture
                .get(0, "/mcp", &function.headers(&[]))
                .await
                .assert_error(504, NO_WORKER);
        }
        assert_eq!(
            fixture
                .get(0, "/mcp", &function.headers(&[(HEADER, &value)]))
                .await
                .status,
            200
        );
        let policy = &fixture.admin(&["version", "list"]).await[0]["policy"];
        assert_eq!(
            [&policy["protect_ms"], &policy["window_ms"]],
            [1_800_000; 2]
        );
    });
}

#[test]
fn invalid_interface_is_rejected_with_the_reason() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        fixture.create("app", &[]).await;
        for (flag, value, problem) in [
            ("--session-header", "mcp session", "the name of a header"),
            ("--session-header", "Cookie", "has another meaning"),
            ("--session-header", "host", "connection-specific"),
            ("--session-key", "room", "`query:NAME` or `header:NAME`"),
            ("--session-key", "query:", "`query:NAME` or `header:NAME`"),
            (
                "--session-key",
                "header:authorization",
                "has another meaning",
            ),
        ] {
            let error = fixture
                .admin_error(&["version", "create", "--function", "app", flag, value])
                .await;
            assert!(error.contains(problem), "{error}");
        }
    });
}

#[test]
fn c_app_4_private_session_accepts_only_the_values_that_it_has_issued() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = create(&fixture, &["--slots", "8", "--private"]).await;
        App::attach(&fixture, &function, "app").await;
        let ada = fixture.with_key(&function, &["--subject", "ada"]).await;
        let bob = fixture.with_key(&function, &["--subject", "bob"]).await;
        // Ada is in another region, so her first call is speculative.
        let (_, hers) = initialize(&fixture.http(2).await, &ada, "hers").await;
        let (opened, his) = initialize(&fixture.http(0).await, &bob, "his").await;
        let id = opened.id();
        let old_form = format!("{}.his", opened.id());
        let renamed = his.replace(".his", ".hers");
        let moved = format!("{id}{}", &hers[id.len()..]);
        let own_session = ("nvcf-reqid", &*id);
        let attempts: [&[(&str, &str)]; 8] = [
            &[(HEADER, &hers)],
            &[(HEADER, &renamed)],
            &[(HEADER, &moved)],
            &[(HEADER, &old_form)],
            &[(HEADER, &hers), own_session],
            &[(HEADER, "hers"), own_session],
            &[(HEADER, &his), (HEADER, "hers")],
            &[(HEADER, ""), (HEADER, "hers"), own_session],
        ];
        for (headers, method) in attempts
            .into_iter()
            .flat_map(|one| [(one, "POST"), (one, "DELETE")])
        {
            let reply = fixture
                .http(1)
                .await
                .send(method, "/mcp", &bob.headers(headers))
                .await;
            reply.assert_error(404, NO_SESSION);
        }
        fixture.admin(&["cluster", "rotate-token-secret"]).await;
        for node in 0..3 {
            for (user, value, own) in [(&ada, &hers, "hers"), (&bob, &his, "his")] {
                let headers = user.headers(&[(HEADER, value), ("mcp_session_id", "other")]);
                let received = &fixture.get(node, "/mcp", &headers).await.json()["headers"];
                assert_eq!(received[HEADER], own);
                assert!(received.get("mcp_session_id").is_none(), "{received}");
            }
        }
    });
}
