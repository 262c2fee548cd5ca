//! Checks three rules under random load: a known model is never replaced, users never share a session, and withdrawn access ends.

use crate::calls::ending::{assert_aborted, assert_open, stream, token};
use crate::calls::support::{
    Fixture, Jar, Llm, ONE_NODE, Provider, bearer_only, text, trust, with_credential,
};
use futures::future::join_all;
use pontoon_sim::{Cluster, Function, Sim, millis, secs, simulate};
use serde_json::json;

/// Runs a property with several seeds, on one node and in three regions. `PONTOON_SEED` selects one.
fn check(property: impl AsyncFn(&Sim, &Fixture)) {
    let chosen = std::env::var("PONTOON_SEED")
        .ok()
        .map(|seed| seed.parse().expect("a number"));
    for seed in chosen.map_or(1..=4, |seed| seed..=seed) {
        let members = if seed % 2 == 0 {
            &Cluster::THREE_REGIONS[..]
        } else {
            &ONE_NODE
        };
        simulate(seed, async |sim| {
            property(&sim, &Fixture::start(&sim, members).await).await
        });
    }
}

/// Proves K-MOD-3.
#[test]
fn c_mod_1d_known_model_runs_only_on_a_worker_that_lists_it() {
    const MODELS: [&str; 3] = ["big", "small", "other"];
    check(async |sim, fixture| {
        let flags = [
            "--api", "openai", "--models", "auto", "--slots", "2", "--wait", "40s",
        ];
        let pool = fixture.create("pool", &flags).await;
        let sibling = fixture.create_sibling(&pool, "sibling", &flags).await;
        let unstarted = fixture.create_sibling(&pool, "unstarted", &flags).await;
        let mut started = 0;
        let mut start = |index: usize, time| {
            started += 1;
            let function = if index < 2 { &pool } else { &sibling };
            Llm::loading(
                fixture,
                function,
                &format!("{}-{started}", MODELS[index]),
                MODELS[index],
                time,
            )
        };
        let mut servers = [0, 1, 2].map(|index| start(index, secs(0)));
        let of_sibling = fixture.with_key(&sibling, &["--function", "sibling"]).await;
        let of_unstarted = fixture
            .with_key(&unstarted, &["--function", "unstarted"])
            .await;
        sim.advance(secs(10)).await;

        let mut calls = Vec::new();
        for _ in 0..30 {
            let index = sim.below(6);
            if let Some(server) = servers.get_mut(index) {
                server.sidecar.process.terminate();
                *server = start(index, millis(sim.below(12_000) as u64));
            }
            let (key, model, may_use) = match sim.below(6) {
                0 => (&of_sibling, MODELS[sim.below(2)], false),
                1 => (&of_unstarted, MODELS[sim.below(3)], false),
                _ => (&pool, MODELS[sim.below(3)], true),
            };
            let connection = fixture.http(sim.below(fixture.nodes.len())).await;
            let reply = connection.post(
                "/v1/chat/completions",
                &bearer_only(key),
                json!({"model": model}).to_string(),
            );
            let reply = fixture.client.process.spawn(reply);
            calls.push(async move { (model, may_use, reply.await.expect("a reply")) });
            sim.advance(millis(sim.below(3_000) as u64)).await;
        }
        let mut served = 0;
        for (model, may_use, reply) in join_all(calls).await {
            let worker = reply.header("x-worker").unwrap_or(model);
            assert!(
                worker.starts_with(model),
                "substitution: {worker} got a call for {model}"
            );
            if may_use {
                assert!(
                    matches!(reply.status, 200 | 504),
                    "{model}: {} {}",
                    reply.status,
                    reply.body
                );
                served += u32::from(reply.status == 200);
            } else {
                assert!(
                    reply.status == 404 && reply.elapsed < secs(3),
                    "{model}: {} after {:?}",
                    reply.status,
                    reply.elapsed
                );
                let named = reply.body.replace(&format!("no model \\\"{model}"), "");
                assert!(
                    !named.contains("big") && !named.contains("small"),
                    "{}",
                    reply.body
                );
            }
        }
        assert!(served >= 10, "only {served} calls were served");
    });
}

/// A backend has one key, one jar and several connections, and sends each user's id. A program has one jar for two functions and two
/// keys, and sends none. Each session's sum counts its calls.
#[test]
fn c_pin_5_c_rid_7_every_user_keeps_a_session_of_her_own() {
    check(async |sim, fixture| {
        let flags = ["--slots", "64", "--window", "5m"];
        let (notes, _sidecar) = fixture.serve("notes", &flags).await;
        let speech = fixture.create_sibling(&notes, "speech", &flags).await;
        let _sidecar = fixture.attach(&speech, "speech").await;
        let mut programs = Vec::new();
        for function in [&notes, &speech] {
            programs.push((fixture.with_key(function, &[]).await, 0));
            programs.push((fixture.with_key(function, &[]).await, 0));
        }
        let mut program_jar = Jar::default();
        let node = sim.below(fixture.nodes.len());
        let connections = [
            fixture.connect(node).await,
            fixture.connect(node).await,
            fixture.connect(node).await,
        ];
        let mut backend_jar = Jar::default();
        let mut call = async |function: &Function, id: &str| {
            let cookies = backend_jar.header();
            let headers = function.headers(&[("nvcf-reqid", id), ("cookie", &cookies)]);
            let response = connections[sim.below(connections.len())]
                .sum(&headers, 1)
                .await;
            backend_jar.update(&response);
            response
        };
        let mut users: Vec<(&Function, String, i64)> = Vec::new();
        for _ in 0..60 {
            let index = match sim.below(3) {
                0 => {
                    let (function, sum) = &mut programs[sim.below(4)];
                    let entry = &fixture.nodes[sim.below(fixture.nodes.len())];
                    let response = fixture
                        .client
                        .sum(entry, function, &[("cookie", &program_jar.header())])
                        .await;
                    program_jar.update(&response);
                    *sum += 1;
                    assert_eq!(
                        response.sum(),
                        *sum,
                        "isolation: a cookie has lost its session"
                    );
                    continue;
                }
                1 if !users.is_empty() => sim.below(users.len()),
                _ => {
                    let function = [&notes, &speech][sim.below(2)];
                    let response = call(function, "").await;
                    assert_eq!(
                        response.sum(),
                        1,
                        "isolation: a new user got another's session"
                    );
                    users.push((function, response.session(), 1));
                    users.len() - 1
                }
            };
            let (function, id, sum) = &mut users[index];
            *sum += 1;
            assert_eq!(
                call(function, id).await.sum(),
                *sum,
                "isolation: a user has lost her session"
            );
            sim.advance(millis(sim.below(1_000) as u64)).await;
        }
    });
}

/// Each command withdraws the access of exactly the named callers, in any order.
#[test]
fn c_key_10_call_is_aborted_if_and_only_if_its_access_is_withdrawn() {
    check(async |sim, fixture| {
        let kind = ["--stateless", "--window=5m"][sim.below(2)];
        let (app, _sidecar) = fixture.serve("app", &["--slots", "32", kind]).await;
        fixture.create_sibling(&app, "other", &[]).await;
        let provider = Provider::start(sim);
        let trusted =
            |audience, options: &[&'static str]| trust("app", &provider.url, audience, options);
        let mut callers = vec![("bystander", app.clone())];
        for tenant in ["late", "partner", "guest"] {
            let id = text(&fixture.admin(&["tenant", "create", tenant]).await["id"]);
            fixture
                .admin(&["function", "share", &app.function, "--tenant", tenant])
                .await;
            callers.push((
                tenant,
                with_credential(&app, &fixture.client_key(&id, tenant).await.secret),
            ));
        }
        for audience in ["calls", "removed", "moved"] {
            fixture.admin(&trusted(audience, &[])).await;
        }
        for (name, audience, group) in [
            ("ada", "calls", "ml"),
            ("bob", "calls", "ml"),
            ("abe", "calls", "web"),
            ("cy", "removed", "ml"),
            ("dee", "moved", "ml"),
        ] {
            let jwt = provider.token(name, json!({"aud": audience, "groups": [group]}));
            callers.push((name, with_credential(&app, &jwt)));
        }
        let backend = fixture.with_key(&app, &["--may-mint"]).await;
        let revoked = fixture.with_key(&app, &[]).await;
        callers.extend([
            ("token", token(fixture, &backend, "eve").await),
            ("backend", backend.clone()),
            ("revoked", revoked.clone()),
        ]);

        let mut distrust = trusted("removed", &[]);
        distrust[1] = "distrust";
        let mut commands = vec![
            (vec!["tenant", "suspend", "late"], "late"),
            (
                vec!["function", "unshare", &app.function, "--tenant", "partner"],
                "partner",
            ),
            (trusted("calls", &["--subject", "a*"]), "bob"),
            (trusted("calls", &["--claim", "groups=ml"]), "abe"),
            (trusted("calls", &["--function", "app"]), ""),
            (trusted("moved", &["--function", "other"]), "dee"),
            (distrust, "cy"),
            (vec!["cluster", "rotate-token-secret"], "token"),
            (vec!["key", "revoke", &revoked.key_id], "revoked"),
            (vec!["key", "revoke", &backend.key_id, "--keep-calls"], ""),
            (vec!["tenant", "limit", "guest", "--sessions", "1"], ""),
            (
                vec!["version", "set", &app.version, "--state", "inactive"],
                "",
            ),
        ];
        let mut calls = Vec::new();
        for (name, function) in &callers {
            calls.push((
                *name,
                stream(fixture, sim.below(fixture.nodes.len()), function).await,
            ));
        }
        while !commands.is_empty() {
            let (command, loser) = commands.swap_remove(sim.below(commands.len()));
            fixture.admin(&command).await;
            sim.advance(secs(3)).await;
            for (name, mut call) in calls.extract_if(.., |(name, _)| *name == loser) {
                assert_eq!(
                    call.exchange("ping").await,
                    None,
                    "withdrawal: {name} still has access"
                );
                assert_aborted(call).await;
            }
            for (_, call) in &mut calls {
                assert_open(call).await;
            }
        }
        assert_eq!(calls.len(), 4);
    });
}
