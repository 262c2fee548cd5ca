//! Tests of browser links (`pontoon link`): URLs with a token that the node exchanges for a cookie (C-LNK).

use crate::calls::support::{App, Fixture, NO_SESSION, ONE_NODE, Reply, text};
use futures::future::join_all;
use pontoon_sim::{Cluster, Function, Sim, run, secs};
use std::collections::BTreeSet;

const NAVIGATION: [(&str, &str); 3] = [
    ("sec-fetch-site", "cross-site"),
    ("sec-fetch-mode", "navigate"),
    ("sec-fetch-dest", "document"),
];
const SAME_ORIGIN: (&str, &str) = ("sec-fetch-site", "same-origin");

/// A function whose version forwards credentials.
async fn start(sim: &Sim) -> (Fixture, Function) {
    let cluster = Cluster::new(sim, &ONE_NODE);
    cluster.set("clients.function_domain", "fn.test");
    let fixture = Fixture::start_configured(cluster).await;
    let function = fixture
        .create("notebook", &["--slots", "32", "--forward-credentials"])
        .await;
    App::attach(&fixture, &function, "app").await;
    (fixture, function)
}

fn origin(function: &Function) -> String {
    format!("https://{}.fn.test", function.function)
}

/// The token of a new link.
async fn link(fixture: &Fixture, function: &Function, options: &[&str]) -> String {
    let url = text(
        &fixture
            .admin(&[&["link", &function.function], options].concat())
            .await["url"],
    );
    url.strip_prefix(&format!("{}/?pontoon-token=", origin(function)))
        .expect("the function's host")
        .to_owned()
}

#[track_caller]
fn assert_page(reply: &Reply) {
    assert_eq!(
        (reply.status, reply.header("content-type")),
        (401, Some("text/html; charset=utf-8")),
        "{reply:?}"
    );
    assert!(
        reply.body.contains("A valid link is required") && reply.header("set-cookie").is_none()
    );
}

/// Proves C-LNK-3b.
#[test]
fn c_lnk_1_link_sets_the_cookie_and_redirects_on_the_same_host() {
    run(async |sim| {
        let (fixture, function) = start(&sim).await;
        let token = link(&fixture, &function, &["--expires-in", "10s"]).await;
        let origin = origin(&function);
        let open = async |target: &str| {
            fixture
                .get(
                    0,
                    &format!(
                        "{origin}{}",
                        target.replace("TOKEN", &format!("pontoon-token={token}"))
                    ),
                    &NAVIGATION,
                )
                .await
        };
        for (target, location) in [
            ("/?TOKEN", "/"),
            ("/lab/a%20b?x=1&TOKEN&y=%26", "/lab/a%20b?x=1&y=%26"),
            ("/?TOKEN&TOKEN", "/"),
            ("//other.example/?TOKEN", "/other.example/"),
            ("/\\other.example/?TOKEN", "/other.example/"),
        ] {
            let reply = open(target).await;
            let headers = ["location", "cache-control", "referrer-policy"]
                .map(|name| reply.header(name).unwrap_or_default());
            assert_eq!(
                (reply.status, headers),
                (303, [location, "no-store", "no-referrer"])
            );
            let set = reply.header("set-cookie").expect("a cookie");
            assert!(
                set.starts_with(&format!("__Host-pontoon-token={token}; Path=/; Max-Age="))
                    && set.ends_with("; Secure; HttpOnly; SameSite=Lax"),
                "{set}"
            );
        }
        let framed = fixture
            .get(
                0,
                &format!("{origin}/?pontoon-token={token}"),
                &[("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "iframe")],
            )
            .await;
        assert_page(&framed);
        let sibling = fixture.create_sibling(&function, "sibling", &[]).await;
        assert_page(
            &fixture
                .get(
                    0,
                    &format!("{}/?pontoon-token={token}", self::origin(&sibling)),
                    &NAVIGATION,
                )
                .await,
        );
        assert_page(&open("/").await);
        fixture
            .get(0, &origin, &[])
            .await
            .assert_error(401, "no authorization was passed in the metadata");
        sim.advance(secs(11)).await;
        assert_page(&open("/?TOKEN").await);
        assert!(!sim.log().contains("pnt_t_"));
    });
}

#[test]
fn c_lnk_2_c_lnk_3_cookie_works_only_for_its_own_origin_and_is_never_forwarded() {
    run(async |sim| {
        let (fixture, function) = start(&sim).await;
        let sibling = fixture.create_sibling(&function, "sibling", &[]).await;
        let own = origin(&function);
        let other = origin(&sibling);
        let cookies = format!(
            "a=1; __Host-pontoon-token={}; b=2",
            link(&fixture, &function, &["--subject", "ada"]).await
        );
        let get = async |target: &str, more: &[(&str, &str)]| {
            fixture
                .get(0, target, &[&[("cookie", &*cookies)], more].concat())
                .await
        };
        for allowed in [&NAVIGATION[..], &[SAME_ORIGIN], &[("origin", &own)]] {
            let received = get(&own, allowed).await.json()["headers"].clone();
            assert_eq!(
                [&received["nvcf-sub"], &received["cookie"]],
                ["ada", "a=1; b=2"]
            );
        }
        for authorization in ["token of-the-app", "Bearer of-the-app"] {
            assert_eq!(
                get(&own, &[SAME_ORIGIN, ("authorization", authorization)])
                    .await
                    .json()["headers"]["authorization"],
                authorization
            );
        }
        for (target, headers, status) in [
            (&*own, &[("origin", &*other)][..], 401),
            (&own, &[("sec-fetch-site", "same-site")], 401),
            (&own, &[], 401),
            (&own, &[SAME_ORIGIN, ("function-id", "sibling")], 403),
            (&other, &[SAME_ORIGIN], 401),
            ("https://notebook.fn.test", &[SAME_ORIGIN], 401),
            (
                "https://gateway.test",
                &[SAME_ORIGIN, ("function-id", &function.function)],
                401,
            ),
        ] {
            assert_eq!(
                get(target, headers).await.status,
                status,
                "{target} {headers:?}"
            );
        }
        let set = [
            "__Host-pontoon-token=x; Secure",
            "__Host-pontoon-token =",
            "=__Host-pontoon-token=x",
            "own=1",
        ]
        .map(|cookie| format!("set-cookie={cookie}"));
        let respond: Vec<_> = set
            .iter()
            .map(|header| ("x-respond", header.as_str()))
            .chain([SAME_ORIGIN])
            .collect();
        let reply = get(&own, &respond).await;
        let names = reply
            .headers
            .get_all("set-cookie")
            .iter()
            .filter_map(|value| value.to_str().ok()?.split('=').next())
            .filter(|name| !name.starts_with("nvcf-request-id"));
        assert_eq!(names.collect::<Vec<_>>(), ["own"]);
    });
}

#[test]
fn c_lnk_1_link_needs_admin_or_minting_key_and_ends_with_it() {
    run(async |sim| {
        let (fixture, function) = start(&sim).await;
        let client = ["--kind", "client", "--tenant", "notebook"];
        fixture.create("foreign", &[]).await;
        for (options, is_allowed) in [
            (&[&client[..], &["--may-mint"]].concat()[..], true),
            (&["--kind", "admin"], true),
            (&client, false),
            (&["--kind", "operator"], false),
            (
                &["--kind", "client", "--tenant", "foreign", "--may-mint"],
                false,
            ),
        ] {
            let key = fixture.key(options).await;
            let url = fixture.nodes[0]
                .command_as(&key.secret, &["link", "notebook"])
                .await;
            assert_eq!(url.is_ok(), is_allowed, "{options:?}: {url:?}");
            if let Ok(url) = url {
                assert_eq!(
                    fixture.get(0, url.trim_end(), &NAVIGATION).await.status,
                    303
                );
                fixture.admin(&["key", "revoke", &key.id]).await;
                assert_page(&fixture.get(0, url.trim_end(), &NAVIGATION).await);
            }
        }
        assert!(
            fixture
                .admin_error(&["link", &function.function, "--expires-in", "25h"])
                .await
                .contains("at most 24 hours")
        );
    });
}

/// Proves C-TOK-3b.
#[test]
fn c_tok_3_link_does_not_open_a_function_that_was_deleted_and_created_again() {
    run(async |sim| {
        let (fixture, _) = start(&sim).await;
        let with = fixture.file("with.toml", "[tenants.lab.functions.notes.versions.v1]");
        let without = fixture.file("without.toml", "[tenants.lab]");
        let link = async || text(&fixture.admin(&["link", "notes"]).await["url"]);
        let open = async |url: &str| fixture.get(0, url, &NAVIGATION).await;
        fixture.admin(&["apply", "-f", &with]).await;
        let old = link().await;
        assert_eq!(open(&old).await.status, 303);
        fixture
            .admin(&["apply", "-f", &without, "--prune", "--yes"])
            .await;
        fixture.admin(&["apply", "-f", &with]).await;
        let new = link().await;
        assert_eq!(old.split('?').next(), new.split('?').next(), "the same id");
        assert_page(&open(&old).await);
        assert_eq!(open(&new).await.status, 303);
    });
}

/// Proves C-RID-6b.
#[test]
fn c_rid_6_requests_of_a_signed_in_page_share_one_successor_of_their_ended_session() {
    for members in [&ONE_NODE[..], &Cluster::THREE_REGIONS] {
        run(async |sim| {
            let cluster = Cluster::new(&sim, members);
            cluster.set("clients.function_domain", "fn.test");
            let fixture = Fixture::start_configured(cluster).await;
            let function = fixture.create("notebook", &["--slots", "3"]).await;
            for (number, (_, region)) in members.iter().cycle().take(3).enumerate() {
                App::attach_in(&fixture, &function, &format!("app-{number}"), region).await;
            }
            let origin = origin(&function);
            let token = link(&fixture, &function, &["--subject", "ada"]).await;
            let get = async |session: &str, more: &[(&str, &str)]| {
                let cookie = format!("__Host-pontoon-token={token}; nvcf-request-id={session}");
                let headers = [&[("cookie", &*cookie), SAME_ORIGIN], more].concat();
                fixture.get(0, &origin, &headers).await
            };
            let browsers = [get("", &[]).await.id(), get("", &[]).await.id()];
            let mut successors = BTreeSet::new();
            for ended in &browsers {
                fixture.end_session(ended).await;
                let mut replies = join_all((0..6).map(|_| get(ended, &[]))).await;
                replies.push(get(ended, &NAVIGATION).await);
                for reply in replies {
                    assert_eq!(reply.status, 200, "{reply:?}");
                    let cookie = reply.header("set-cookie").expect("the new cookie");
                    assert!(cookie.contains(&reply.id()), "{cookie}");
                    successors.insert(reply.id());
                }
            }
            assert_eq!(successors.len(), 2);

            let ended = &*browsers[0];
            get(ended, &[("nvcf-reqid", ended)])
                .await
                .assert_error(404, NO_SESSION);
            let cookie = format!("nvcf-request-id={ended}");
            let with_key = function.headers(&[("cookie", &cookie)]);
            fixture
                .get(0, &origin, &with_key)
                .await
                .assert_error(404, NO_SESSION);
            let cookie = format!("__Host-pontoon-token={token}; {cookie}");
            let absorbed = [("cookie", &*cookie), SAME_ORIGIN, ("x-nvcf-absorb", "true")];
            let http = fixture.http(0).await;
            http.post(&origin, &absorbed, "")
                .await
                .assert_error(404, NO_SESSION);
        });
    }
}
