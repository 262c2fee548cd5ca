//! Tests of the cookies of functions and owners (C-RID-7), and of clients that send ids (C-PIN-5, C-TOK-2b).

use crate::calls::ending::token;
use crate::calls::support::{ABSORB, App, Fixture, Jar, NO_SESSION, ONE_NODE, cookie};
use pontoon_sim::{Function, Response, run};
use tonic::Code;

const SLOTS: [&str; 4] = ["--slots", "64", "--window", "5m"];

/// A call on a new connection.
async fn call(
    fixture: &Fixture,
    jar: &mut Jar,
    function: &Function,
    more: &[(&str, &str)],
) -> Response {
    let cookies = jar.header();
    let headers = [more, &[("cookie", &cookies)]].concat();
    let response = fixture
        .client
        .sum(&fixture.nodes[0], function, &headers)
        .await;
    jar.update(&response);
    response
}

#[test]
fn c_rid_7_c_rsp_3_ended_session_fails_once_and_spares_the_other_function() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (notes, _sidecar) = fixture.serve("notes", &SLOTS).await;
        let (speech, _sidecar) = fixture.serve("speech", &SLOTS).await;
        let jar = &mut Jar::default();
        let first = call(&fixture, jar, &notes, &[]).await.session();
        fixture.end_session(&first).await;
        assert_eq!(call(&fixture, jar, &speech, &[]).await.sum(), 1);
        call(&fixture, jar, &notes, &[])
            .await
            .assert_error(Code::NotFound, NO_SESSION);
        assert_eq!(jar.count(&first), 0);
        assert_eq!(call(&fixture, jar, &notes, &[]).await.sum(), 1);
        assert_eq!(call(&fixture, jar, &speech, &[]).await.sum(), 2);

        // A client may set the common cookie itself.
        let chosen = call(&fixture, &mut Jar::default(), &speech, &[])
            .await
            .session();
        jar.0
            .iter_mut()
            .find(|(name, _)| name == "nvcf-request-id")
            .expect("the common cookie")
            .1
            .clone_from(&chosen);
        assert_eq!(call(&fixture, jar, &speech, &[]).await.session(), chosen);
    });
}

/// Proves C-RID-7b.
#[test]
fn jar_keeps_16_cookies_of_live_sessions_and_workers_see_none() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (notes, _sidecar) = fixture.serve("notes", &SLOTS).await;
        let jar = &mut Jar::default();
        let mut ids = Vec::new();
        for number in 0..18 {
            ids.push(
                call(&fixture, jar, &fixture.with_key(&notes, &[]).await, &[])
                    .await
                    .session(),
            );
            if number == 5 {
                fixture.end_session(&ids[5]).await;
            }
        }
        let deleted = Vec::from_iter((0..18).filter(|number| jar.count(&ids[*number]) == 0));
        assert_eq!(deleted, [0, 5]);

        let app = fixture.create("app", &["--forward-credentials"]).await;
        App::attach(&fixture, &app, "app").await;
        let cookies = format!("a=1; {}", jar.header());
        let reply = fixture
            .get(0, "/", &app.headers(&[("cookie", &cookies)]))
            .await;
        assert_eq!(
            reply.json()["headers"]["cookie"],
            format!("a=1; {}", cookie(&ids[17]))
        );
    });
}

/// Proves C-PIN-5b.
#[test]
fn sent_id_spares_checks_pages_absorbed_calls_and_pin_connection() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let strict = fixture.create("strict", &SLOTS).await;
        let lenient = fixture.create("lenient", &["--pin", "connection"]).await;
        App::attach(&fixture, &strict, "strict").await;
        App::attach(&fixture, &lenient, "lenient").await;
        for (function, more, keeps_cookie, keeps_pin) in [
            (&strict, ("accept", "*/*"), false, false),
            (&strict, ("sec-fetch-site", "same-origin"), true, false),
            (&strict, ABSORB, true, true),
            (&lenient, ("accept", "*/*"), true, true),
        ] {
            let connection = fixture.http(0).await;
            let send = async |path, more: &[(&str, &str)]| {
                connection.send("POST", path, &function.headers(more)).await
            };
            let id = send("/", &[]).await.id();
            let reply = send("/", &[("nvcf-reqid", &id), ("cookie", &cookie(&id)), more]).await;
            assert_eq!(
                reply.header("set-cookie").is_none(),
                keeps_cookie,
                "{more:?}"
            );
            assert_eq!(
                send("/inference.GRPCInferenceService/ModelMetadata", &[])
                    .await
                    .id(),
                id
            );
            assert_eq!(send("/", &[]).await.id() == id, keeps_pin, "{more:?}");
        }
    });
}

#[test]
fn c_tok_2b_key_reaches_its_tokens_sessions_only_by_their_ids() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (app, _sidecar) = fixture.serve("app", &SLOTS).await;
        let backend = fixture
            .with_key(&app, &["--may-mint", "--user-header", "x-user"])
            .await;
        let other = fixture.with_key(&app, &["--may-mint"]).await;
        let ada = token(&fixture, &backend, "ada").await;
        let id = fixture
            .client
            .sum(&fixture.nodes[0], &ada, &[])
            .await
            .session();
        let by_id = ("nvcf-reqid", &*id);
        let connection = fixture.connect(0).await;
        assert_eq!(connection.sum(&backend.headers(&[by_id]), 1).await.sum(), 2);
        for headers in [
            other.headers(&[by_id]),
            backend.headers(&[by_id, ("x-user", "bob")]),
            backend.headers(&[("cookie", &cookie(&id))]),
        ] {
            connection
                .sum(&headers, 1)
                .await
                .assert_error(Code::NotFound, NO_SESSION);
        }
        let end = fixture
            .http(0)
            .await
            .send("DELETE", "/", &backend.headers(&[by_id, ABSORB]));
        assert_eq!(end.await.status, 200);
    });
}
