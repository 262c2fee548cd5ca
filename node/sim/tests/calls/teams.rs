//! Tests the administration of several teams: their functions' names, leaked keys, and the audit log.

use crate::calls::support::{Fixture, ONE_NODE, text};
use pontoon_sim::{run, secs};
use prost::Message as _;
use std::collections::BTreeSet;

#[test]
fn o_cmd_3_functions_of_several_tenants_are_printed_and_found_with_their_tenant() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let output = async |line: &str| {
            fixture.nodes[0]
                .command(&Vec::from_iter(line.split(' ')))
                .await
                .expect(line)
        };
        let red = fixture
            .create("red", &["--stateless", "--wait", "1s"])
            .await;
        output("function rename red llm").await;
        assert!(!output("version list").await.contains("red/llm"));
        let blue = fixture
            .create("blue", &["--stateless", "--wait", "1s"])
            .await;
        output("function rename blue llm").await;
        fixture.attach(&red, "训练机").await;
        assert_eq!(fixture.post(0, &blue.headers(&[])).await.status, 504);
        sim.advance(secs(2)).await;

        for (line, name) in [
            ("function list", "blue/llm"),
            ("version list", "blue/llm"),
            ("status", "blue/llm"),
            ("usage --by function", "blue/llm"),
            ("worker drain 训练机", "red/llm"),
        ] {
            let printed = output(line).await;
            assert!(printed.contains(name), "{line}: {printed}");
        }
        let (_, health) = fixture.health(&[]).await;
        assert!(
            health.to_string().contains("function blue/llm "),
            "{health}"
        );
        assert!(
            fixture
                .admin_error(&["version", "list", "--function", "llm"])
                .await
                .contains("blue/llm, red/llm")
        );
        assert_eq!(
            fixture
                .admin(&["version", "list", "--function", "blue/llm"])
                .await[0]["function"],
            "llm"
        );

        output(&format!("version set {} --name v7", blue.version)).await;
        assert_eq!(
            fixture
                .admin(&["version", "set", "blue/llm/v7", "--slots", "3"])
                .await["id"],
            blue.version
        );
        let token = fixture.admin(&["worker", "token", "blue/llm"]).await;
        let revoked = fixture
            .admin(&["key", "revoke", &text(&token["worker_token"])])
            .await;
        assert_eq!(
            (&revoked["id"], text(&revoked["version_id"])),
            (&token["key_id"], blue.version.clone())
        );
        assert!(
            fixture
                .admin_error(&[
                    "function",
                    "create",
                    "blue/llm",
                    "--tenant",
                    "red",
                    "--if-not-exists"
                ])
                .await
                .contains("--tenant blue")
        );
        // A function that has this name keeps it.
        let namesake = fixture
            .admin(&["function", "create", "blue/llm", "--tenant", "red"])
            .await;
        assert_eq!(
            fixture
                .admin(&["function", "alias", "blue/llm", "other"])
                .await["id"],
            namesake["id"]
        );
    });
}

#[test]
fn o_cmd_4_leaked_secret_is_revoked_and_never_repeated() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (web, _sidecar) = fixture.serve("web", &["--stateless"]).await;
        let leaked = fixture.with_key(&web, &[]).await;
        let secret = leaked.bearer.trim_start_matches("Bearer ");
        let mut printed = fixture
            .admin_error(&["key", "revoke", &secret[..secret.len() - 1]])
            .await;
        printed += &fixture.admin(&["key", "revoke", secret]).await.to_string();
        assert_eq!(
            [
                fixture.post(0, &leaked.headers(&[])).await.status,
                fixture.post(0, &web.headers(&[])).await.status
            ],
            [401, 200]
        );
        printed += &(fixture.admin(&["audit", "list"]).await.to_string() + &sim.log());
        assert!(
            printed.contains(&leaked.key_id) && !printed.contains(&secret[6..20]),
            "{printed}"
        );
    });
}

/// The beginnings of the names of methods that change nothing.
const READS: [&str; 6] = ["Get", "List", "Explain", "Show", "Export", "Collect"];

/// The writes that need another cluster than this test's, or that no command uses. Each goes through `Context::write` or `Context::record`.
const NOT_RUN_HERE: [&str; 14] = [
    "CreateLink",
    "FinishUpgrade",
    "ForgetModel",
    "ImportCatalog",
    "RecoverRegion",
    "RemoveNode",
    "RemoveRegion",
    "RenewCertificates",
    "SetSurvive",
    "SetVersionGrace",
    "SetVersionLimit",
    "SetVersionProtect",
    "SetVersionRegions",
    "SetVersionState",
];

#[test]
fn o_cmd_5_every_write_of_the_admin_api_is_audited() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "eu")]).await;
        let (web, _sidecar) = fixture
            .serve("web", &["--slots", "4", "--window", "5m"])
            .await;
        let ada = fixture.with_key(&web, &["--subject", "ada"]).await;
        let session = fixture.post(0, &web.headers(&[])).await.id();
        fixture.post(0, &ada.headers(&[])).await;
        let file = fixture.file("catalog.toml", "[tenants.guest]\n");
        let leader = fixture.cluster.leader("eu").await.name.clone();
        let follower = ["n1", "n2"]
            .into_iter()
            .find(|name| **name != *leader)
            .expect("a node");
        let audit = async || {
            fixture
                .admin(&["audit", "list"])
                .await
                .as_array()
                .cloned()
                .expect("a list")
        };
        let lines = format!(
            "session end {session}; session end --tenant web --subject ada; key revoke {key}; apply --file {file}; group transfer-leader eu --to {follower}; \
             node drain n3 --force; node undrain n3; cluster autopilot pause; tenant limit web --user-rate 1/min; tenant suspend guest; \
             tenant rename guest gone; function share web --tenant gone; function unshare web --tenant gone; tenant delete gone; function alias web www; \
             tenant trust web --account nca-1; function weigh web {version}=1; version set {version} --slots 5; cluster rotate-token-secret; \
             worker drain web; worker evict web; function create spare --tenant web; function rename spare gone; \
             version create --function gone --name v9; version delete gone/v9; function delete gone",
            key = ada.key_id,
            version = web.version
        );
        let mut unaudited = Vec::new();
        for line in lines.split("; ") {
            let before = audit().await.len();
            let result = fixture.nodes[0]
                .command(&Vec::from_iter(line.split(' ')))
                .await;
            if result.is_err() || audit().await.len() == before {
                unaudited.push((line, result));
            }
        }
        assert!(unaudited.is_empty(), "{unaudited:#?}");

        let audited = BTreeSet::from_iter(audit().await.iter().map(|entry| text(&entry["action"])));
        let files = prost_types::FileDescriptorSet::decode(pontoon_proto::DESCRIPTORS)
            .expect("descriptors")
            .file;
        let admin = files
            .iter()
            .flat_map(|file| &file.service)
            .find(|service| service.name() == "Admin")
            .expect("a service");
        // An action is named after its request, which some methods share.
        let writes = admin
            .method
            .iter()
            .map(|method| method.name())
            .filter(|name| !READS.iter().any(|read| name.starts_with(read)));
        assert_eq!(
            BTreeSet::from_iter(writes.filter(|name| {
                !audited
                    .iter()
                    .any(|action| !action.is_empty() && name.starts_with(action))
            })),
            BTreeSet::from(NOT_RUN_HERE)
        );
    });
}
