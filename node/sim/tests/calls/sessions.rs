//! Tests of a session as its client sees it: opening it, resuming it at any node by header or cookie, pinning it to a
//! connection, and its end (C-RID, C-PIN, C-RSM).

use crate::calls::support::{
    ABSORB, Fixture, NO_SESSION, ONE_NODE, UNKNOWN_ID, any_version, cookie, set_cookies,
    with_credential,
};
use futures::future::join_all;
use pontoon_sim::{Cluster, Function, Response, run, secs};
use tonic::Code;

const SLOTS: [&str; 2] = ["--slots", "16"];

/// The values of `set-cookie` that clear the cookie, for the request's path and for `/`.
const CLEARED: [&str; 2] = [
    "nvcf-request-id=; Max-Age=0",
    "nvcf-request-id=; Max-Age=0; Path=/; SameSite=Lax",
];

/// Opens a session with the sum 1, and closes its connection.
async fn open(fixture: &Fixture, function: &Function) -> String {
    fixture
        .client
        .sum(&fixture.nodes[0], function, &[])
        .await
        .session()
}

#[track_caller]
fn assert_sums_count_up(responses: &[Response]) {
    let mut sums: Vec<i64> = responses.iter().map(Response::sum).collect();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=responses.len() as i64));
}

#[test]
fn c_rsm_1_c_rsm_2_session_resumes_at_every_node_right_after_first_response() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = fixture.create("sums", &SLOTS).await;
        let mut sidecars = Vec::new();
        let mut connections = Vec::new();
        for (index, node) in fixture.nodes.iter().enumerate() {
            sidecars.push(
                fixture
                    .attach_in(&function, &node.region, &node.region)
                    .await,
            );
            connections.push(fixture.connect(index).await);
        }
        for (entry, sidecar) in sidecars.iter().enumerate() {
            let opening = fixture.connect(entry).await;
            let first = opening.sum(&function.headers(&[]), 5).await;
            let id = first.session();
            assert_eq!(sidecar.worker.received()[0].session, id);
            for (connection, sum) in connections.iter().zip(6..) {
                let next = connection
                    .sum(&function.headers(&[("nvcf-reqid", &id)]), 1)
                    .await;
                assert_eq!(
                    (next.session(), next.worker(), next.sum()),
                    (id.clone(), first.worker(), sum)
                );
            }
        }
    });
}

#[test]
fn c_rid_1_c_rsp_2_session_resumes_by_cookie() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(0).await;
        let first = connection.sum(&function.headers(&[]), 1).await;
        let id = first.session();
        let set = format!("{}; Path=/; SameSite=Lax", cookie(&id));
        assert_eq!(set_cookies(&first)[0], set);
        let second = connection.sum(&function.headers(&[]), 1).await;
        assert_eq!(second.session(), id);
        assert!(set_cookies(&second).is_empty(), "once per connection");

        let cookies = format!("theme=dark; {}; lang=de", cookie(&id));
        for (node, sum) in fixture.nodes.iter().zip(3..) {
            let next = fixture
                .client
                .sum(node, &function, &[("cookie", &cookies)])
                .await;
            assert_eq!((next.session(), next.sum()), (id.clone(), sum));
            assert_eq!(set_cookies(&next), set_cookies(&first));
        }
    });
}

#[test]
fn c_rid_1_header_overrides_cookie_unless_empty() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let one = open(&fixture, &function).await;
        let two = open(&fixture, &function).await;
        let connection = fixture.connect(0).await;
        let cookie = cookie(&two);
        for (header, expected) in [(one.as_str(), &one), ("", &two)] {
            let headers = function.headers(&[("nvcf-reqid", header), ("cookie", &cookie)]);
            assert_eq!(connection.sum(&headers, 1).await.session(), *expected);
        }
    });
}

#[test]
fn c_rid_2_every_uuid_format_is_accepted() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let id = open(&fixture, &function).await;
        assert_eq!(
            Vec::from_iter(id.split('-').map(str::len)),
            [8, 4, 4, 4, 12]
        );
        assert_eq!(id, id.to_lowercase());
        for format in [
            id.replace('-', ""),
            format!("urn:uuid:{id}"),
            format!("{{{id}}}"),
            id.to_uppercase(),
        ] {
            let resumed = fixture
                .client
                .sum(&fixture.nodes[0], &function, &[("nvcf-reqid", &format)])
                .await;
            assert_eq!(resumed.session(), id, "{format}");
        }
    });
}

#[test]
fn c_rid_2_malformed_id_opens_new_session_despite_cookie() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let id = open(&fixture, &function).await;
        let headers = [("nvcf-reqid", "not-an-id"), ("cookie", &cookie(&id))];
        let new = fixture
            .client
            .sum(&fixture.nodes[0], &function, &headers)
            .await;
        assert_ne!(new.session(), id);
        assert_eq!(new.sum(), 1);
    });
}

#[test]
fn c_rid_3_c_err_6_unknown_id_is_not_found_at_any_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        for id in [
            UNKNOWN_ID,
            "00000000-0000-0000-0000-000000000000",
            // These have our format, with the regions 1, 3 and 4095.
            "01234567-89ab-8001-8123-456789abcdef",
            "01234567-89ab-8003-8123-456789abcdef",
            "01234567-89ab-8fff-8123-456789abcdef",
        ] {
            for node in &fixture.nodes {
                let response = fixture
                    .client
                    .sum(node, &function, &[("nvcf-reqid", id)])
                    .await;
                response.assert_error(Code::NotFound, NO_SESSION);
            }
        }
    });
}

#[test]
fn c_rid_4_header_overrides_pin_without_changing_it() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let other = open(&fixture, &function).await;
        let connection = fixture.connect(0).await;
        let pinned = connection.sum(&function.headers(&[]), 10).await.session();
        assert_ne!(other, pinned);
        let named = connection
            .sum(&function.headers(&[("nvcf-reqid", &other)]), 1)
            .await;
        assert_eq!((named.session(), named.sum()), (other, 2));
        let again = connection.sum(&function.headers(&[]), 1).await;
        assert_eq!((again.session(), again.sum()), (pinned, 11));
    });
}

#[test]
fn c_rid_4_stale_cookie_is_ignored_with_pin_and_cleared_without() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let ended = open(&fixture, &function).await;
        fixture.end_session(&ended).await;
        let cookie = cookie(&ended);
        let stale = function.headers(&[("cookie", &cookie)]);
        let connection = fixture.connect(0).await;
        let pinned = connection.sum(&function.headers(&[]), 1).await.session();
        assert_eq!(connection.sum(&stale, 1).await.session(), pinned);

        let unpinned = fixture.connect(1).await.sum(&stale, 1).await;
        unpinned.assert_error(Code::NotFound, NO_SESSION);
        assert_eq!(set_cookies(&unpinned), CLEARED);
    });
}

#[test]
fn c_rid_4_cookie_of_another_function_is_ignored() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let (other, _) = fixture.serve("other", &SLOTS).await;
        let own = open(&fixture, &function).await;
        let foreign = open(&fixture, &other).await;
        let call = async |cookies: &str| {
            fixture
                .client
                .sum(&fixture.nodes[0], &function, &[("cookie", cookies)])
                .await
        };
        let new = call(&cookie(&foreign)).await;
        assert!(![&own, &foreign].contains(&&new.session()));
        assert!(!set_cookies(&new).contains(&CLEARED[0]), "{new:?}");
        // The first cookie that names a session of this function counts.
        let both = format!("{}; {}", cookie(&foreign), cookie(&own));
        assert_eq!(call(&both).await.session(), own);
    });
}

#[test]
fn c_rsp_3_not_found_clears_only_its_own_cookie() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let id = open(&fixture, &function).await;
        fixture.end_session(&id).await;
        let own = cookie(&id);
        let other = cookie("01234567-89ab-8001-8123-456789abcdef");
        for (cookie, expected) in [
            (Some(&own), &CLEARED[..]),
            (Some(&other), &[]),
            // A cookie jar may have it for another path.
            (None, &CLEARED),
        ] {
            let mut headers = vec![("nvcf-reqid", id.as_str())];
            headers.extend(cookie.map(|cookie| ("cookie", cookie.as_str())));
            let response = fixture
                .client
                .sum(&fixture.nodes[0], &function, &headers)
                .await;
            response.assert_error(Code::NotFound, NO_SESSION);
            assert_eq!(set_cookies(&response), expected, "{cookie:?}");
        }
    });
}

#[test]
fn c_pin_1_each_connection_has_one_session_per_routing_key() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(0).await;
        let headers = function.headers(&[]);
        let id = connection.sum(&headers, 1).await.session();
        assert_ne!(open(&fixture, &function).await, id);
        for sum in 2..5 {
            let next = connection.sum(&headers, 1).await;
            assert_eq!((next.session(), next.sum()), (id.clone(), sum));
        }
        // The routing key has the version as it was sent.
        let unversioned = connection.sum(&any_version(&function, &[]), 1).await;
        assert_ne!(unversioned.session(), id);
    });
}

#[test]
fn c_pin_2_concurrent_first_calls_open_one_session() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(1).await;
        let responses = join_all((0..10).map(|_| connection.sum(&function.headers(&[]), 1))).await;
        let id = responses[0].session();
        assert!(
            responses.iter().all(|response| response.session() == id),
            "{responses:?}"
        );
        assert_sums_count_up(&responses);
        let with_cookies = responses.iter().filter(|one| !set_cookies(one).is_empty());
        assert_eq!(with_cookies.count(), 1);
    });
}

#[test]
fn c_pin_3_connection_opens_new_session_after_end() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(2).await;
        let first = connection.sum(&function.headers(&[]), 3).await.session();
        fixture.end_session(&first).await;
        let resumed = connection
            .sum(&function.headers(&[("nvcf-reqid", &first)]), 1)
            .await;
        resumed.assert_error(Code::NotFound, NO_SESSION);
        let second = connection.sum(&function.headers(&[]), 1).await;
        assert_ne!(second.session(), first);
        assert_eq!(second.sum(), 1);
    });
}

#[test]
fn c_rsm_3_three_nodes_share_a_session_concurrently() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connections = join_all((0..3).map(|node| fixture.connect(node))).await;
        let id = connections[0]
            .sum(&function.headers(&[]), 0)
            .await
            .session();
        let headers = function.headers(&[("nvcf-reqid", &id)]);
        let calls = connections
            .iter()
            .cycle()
            .take(15)
            .map(|connection| connection.sum(&headers, 1));
        assert_sums_count_up(&join_all(calls).await);
        // A response may arrive before its node's `Enter` is committed.
        let all_entered = async || {
            (fixture.session(&id).await["entered_at"].as_array()?.len() == 3).then_some(())
        };
        sim.within(secs(1), "three nodes have entered", all_entered)
            .await;
    });
}

#[test]
fn c_rsm_5_c_rsm_7_h_22_sessions_end_with_their_worker_process() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(0).await;
        let id = connection.sum(&function.headers(&[]), 1).await.session();
        let before = sidecar.listed().await.expect("a worker")["id"].clone();
        let resume = async || {
            fixture
                .client
                .sum(&fixture.nodes[1], &function, &[("nvcf-reqid", &id)])
                .await
        };

        sidecar.worker.process().kill();
        let is_not_found =
            async || Some(resume().await).filter(|response| response.code == Code::NotFound);
        let response = sim
            .within(secs(10), "the session is not found", is_not_found)
            .await;
        response.assert_error(Code::NotFound, NO_SESSION);

        sidecar.worker.restart();
        let has_new_id = async || {
            sidecar
                .listed()
                .await
                .filter(|row| row["id"] != before && row["state"] == "ready")
        };
        sim.until("the worker attaches with a new id", has_new_id)
            .await;
        resume().await.assert_error(Code::NotFound, NO_SESSION);
        let pinned = connection.sum(&function.headers(&[]), 1).await;
        assert_eq!(pinned.code, Code::NotFound);
        let new = connection.sum(&function.headers(&[]), 1).await;
        assert_ne!(new.session(), id);
        assert_eq!(new.sum(), 1);
        assert_eq!(
            sidecar.worker.received().len(),
            2,
            "no resume has reached it"
        );
    });
}

#[test]
fn c_abs_3b_absorbed_calls_with_an_id_are_not_counted() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("sums", &SLOTS).await;
        let series = format!(
            r#"pontoon_function_call_duration_seconds_count{{function="sums",tenant="sums",function_id="{}"}}"#,
            function.function
        );
        let id = fixture.post(0, &function.headers(&[])).await.id();
        let connection = fixture.http(0).await;
        let headers = function.headers(&[ABSORB, ("nvcf-reqid", &id)]);
        for (method, status) in [("POST", 200), ("DELETE", 200), ("POST", 404)] {
            assert_eq!(connection.send(method, "/", &headers).await.status, status);
        }
        sim.advance(secs(1)).await;
        assert_eq!(fixture.nodes[0].metric(&series).await, 1.0);
    });
}

#[test]
fn c_abs_4b_keepalive_with_a_zero_timeout_only_checks_the_credential_and_function() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar) = fixture.serve("sums", &SLOTS).await;
        let wrong_key = with_credential(&function, "wrong");
        let wrong_function = Function {
            function: UNKNOWN_ID.to_owned(),
            ..function.clone()
        };
        let check = [("x-pontoon-keepalive", "true"), ("grpc-timeout", "0n")];
        for (caller, status) in [(&function, 200), (&wrong_key, 401), (&wrong_function, 404)] {
            let reply = fixture.open(0, &any_version(caller, &check)).await;
            assert_eq!(
                (reply.status, reply.header("nvcf-reqid")),
                (status, None),
                "{reply:?}"
            );
        }
        assert!(fixture.sessions().await.is_empty());
        assert!(sidecar.worker.received().is_empty());
    });
}
