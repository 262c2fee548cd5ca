//! Takes every setting of a version and of a key through flags, the admin API, the catalog, exports, `catalog show` and `apply`.

use crate::admin::support::{create_key, error_text, single_node, text};
use pontoon_ctl::exit::Code;
use pontoon_proto::admin as pb;
use pontoon_proto::admin::admin_client::AdminClient;
use pontoon_schema::version_settings::{Kind, SETTINGS, Setting};
use pontoon_sim::{Cluster, Node, Sim, run};
use serde_json::{Value, json};
use std::fs;

/// The flag and the line of a catalog file that give a setting another value than its default.
fn example(setting: &Setting) -> (String, String) {
    let (text, in_file) = match (setting.kind, setting.key) {
        (Kind::Count(..), _) => ("3", json!(3)),
        (Kind::Time(..), "window_max") => ("50m", json!("50m")),
        (Kind::Time(..), _) => ("47s", json!("47s")),
        (Kind::Switch, _) if setting.default == "on" => ("off", json!(false)),
        (Kind::Switch, _) => ("", json!(true)),
        (Kind::Choice(words), _) => (words[words.len() - 1], json!(words.last())),
        (Kind::Text(_), "session_header") => ("x-app", json!("x-app")),
        (Kind::Text(_), _) => ("header:x-user", json!("header:x-user")),
        (Kind::List(_), _) => ("large,small", json!(["large", "small"])),
    };
    (
        format!("--{} {text}", setting.key.replace('_', "-")),
        format!("{} = {in_file}\n", setting.key),
    )
}

/// No setting, each setting alone, and those of stateless versions with `--api`.
fn cases() -> Vec<Vec<&'static Setting>> {
    let api = SETTINGS.iter().find(|one| one.key == "api");
    let with_api = |one: &'static Setting| {
        Vec::from_iter(
            [one]
                .into_iter()
                .chain(api.filter(|_| !one.scope.includes(false))),
        )
    };
    [Vec::new()]
        .into_iter()
        .chain(SETTINGS.iter().map(with_api))
        .collect()
}

async fn client(node: &Node) -> AdminClient {
    let address = node.address("admin").to_string();
    let stream = pontoon_net::socket::dial_wan(&address, pontoon_sim::secs(5))
        .await
        .expect("a connection");
    AdminClient::new(
        pontoon_net::grpc::channel(stream, &address, |endpoint| endpoint)
            .await
            .expect("a channel"),
    )
}

fn authorized<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let value = format!("Bearer {}", pontoon_sim::ADMIN_TOKEN)
        .parse()
        .expect("a header");
    request.metadata_mut().insert("authorization", value);
    request
}

async fn apply(sim: &Sim, node: &Node, text: &str) -> Value {
    let file = sim.directory().join("applied.toml").display().to_string();
    fs::write(&file, text).expect("a writable directory");
    node.admin(&["apply", "-f", &file]).await
}

async fn command(node: &Node, line: &str) -> Value {
    node.admin(&Vec::from_iter(line.split_whitespace())).await
}

/// Exports the catalog, and returns the file's path and content.
async fn export(sim: &Sim, node: &Node) -> (String, Value) {
    let path = sim.directory().join("export.json").display().to_string();
    node.admin(&["cluster", "export", &path, "--force"]).await;
    let content = fs::read(&path).expect("a file");
    (path, serde_json::from_slice(&content).expect("JSON"))
}

/// The catalog of `node`, and of two new clusters that get it from an export and from `catalog show`.
async fn with_copies(sim: &Sim, node: &Node) -> [(&'static str, Value); 3] {
    let (path, original) = export(sim, node).await;
    let shown = node.command(&["catalog", "show"]).await.expect("a file");
    let file = sim.directory().join("catalog.toml").display().to_string();
    fs::write(&file, shown).expect("a writable directory");
    node.kill();
    let copy = async |name: &str, command: &[&str]| {
        let node = Cluster::start(sim, &[(name, "eu")]).await.node(name);
        node.command(command).await.expect("a copy");
        let (_, catalog) = export(sim, &node).await;
        node.kill();
        catalog
    };
    [
        ("flags", original),
        (
            "import",
            copy("imports", &["cluster", "import", &path]).await,
        ),
        ("apply", copy("applies", &["apply", "-f", &file]).await),
    ]
}

/// The exported records of one kind without their ids and order, sorted.
fn records(catalog: &Value, kind: &str) -> Vec<String> {
    let mut all = catalog[kind].as_array().expect("a list").clone();
    for record in all.iter_mut().filter_map(Value::as_object_mut) {
        record.retain(|field, _| {
            !["id", "function", "kind", "created_unix", "fields"].contains(&&**field)
        });
    }
    let mut all = Vec::from_iter(all.iter().map(Value::to_string));
    all.sort();
    all
}

/// Proves O-SET-3.
#[test]
fn o_set_1_every_way_to_create_a_version_gives_the_same_settings() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        command(&node, "tenant create default").await;
        for (number, settings) in cases().into_iter().enumerate() {
            let (flags, lines): (Vec<_>, String) = settings.iter().map(|one| example(one)).unzip();
            let flags = flags.join(" ");
            let function = format!("f{number}");
            let published = command(&node, &format!("publish {function} {flags}")).await;
            command(&node, &format!("publish {function} {flags}")).await;
            let expected = &published["version"]["policy"];
            let create = format!("version create --function {function}");
            command(&node, &format!("{create} --from none {flags}")).await;
            command(&node, &format!("{create} --from v1")).await;
            apply(
                &sim,
                &node,
                &format!("[tenants.default.functions.{function}.versions.applied]\n{lines}"),
            )
            .await;
            let mut patch = pb::VersionPolicy::default();
            for setting in &settings {
                let value = Some(expected[setting.field].clone());
                assert_ne!(value, setting.default_value(), "{flags}");
                (setting.set)(&mut patch, value);
            }
            let request = pb::CreateVersionRequest {
                function_id: function.clone(),
                policy: Some(patch),
                ..Default::default()
            };
            client(&node)
                .await
                .create_version(authorized(request))
                .await
                .expect("a version");
            let all = command(&node, &format!("version list --function {function}")).await;
            let policies = Vec::from_iter(
                all.as_array()
                    .expect("a list")
                    .iter()
                    .map(|one| &one["policy"]),
            );
            assert_eq!(policies, [expected; 5], "{flags}");
            if let [setting, ..] = settings[..]
                && setting.is_mutable
            {
                let api = if settings.len() > 1 {
                    "--api openai"
                } else {
                    ""
                };
                let new = command(&node, &format!("{create} --from none {api}")).await;
                let id = text(&new["id"]);
                let changed =
                    command(&node, &format!("version set {id} {}", example(setting).0)).await;
                assert_eq!(changed["policy"][setting.field], expected[setting.field]);
            }
        }
        let source = command(
            &node,
            "version set f0/v1 --state inactive --sessions 7 --rate 0.5 --burst 4 --regions eu",
        )
        .await;
        let copy = command(&node, "version create --function f0 --from v1").await;
        for field in ["limit", "spill", "regions"] {
            assert_eq!(copy[field], source[field], "--from copies {field}");
        }
        let again = format!(
            "version create --function f0 --id {} --from",
            text(&copy["id"])
        );
        command(&node, &format!("{again} v1")).await;
        let other = format!("{again} applied");
        node.try_admin(&Vec::from_iter(other.split(' ')))
            .await
            .expect_err("a copy with other limits");
        let [original, imported, mut applied] =
            with_copies(&sim, &node).await.map(|(_, catalog)| catalog);
        assert_eq!(imported["versions"], original["versions"]);
        // A catalog file has the time that an unset queue follows.
        let mut original = original;
        for catalog in [&mut original, &mut applied] {
            for version in catalog["versions"].as_array_mut().expect("a list") {
                version["queue_ms"] = version
                    .get("queue_ms")
                    .unwrap_or(&version["policy"]["wait_ms"])
                    .clone();
                version.sort_all_objects();
            }
        }
        assert_eq!(
            records(&applied, "versions"),
            records(&original, "versions")
        );
    });
}

#[test]
fn o_set_1_every_way_to_create_a_key_or_a_trust_gives_the_same_settings() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        command(&node, "tenant create acme").await;
        command(&node, "key create --tenant acme --subject ada").await;
        command(&node, "tenant trust acme --account flags").await;
        let hash = "1".repeat(64);
        let file = format!(
            "[[tenants.acme.keys]]\nsubject = 'ada'\nsha256 = '{hash}'\n[[tenants.acme.trusts]]\naccount = 'file'\n"
        );
        apply(&sim, &node, &file).await;
        let mut client = client(&node).await;
        let key = pb::CreateKeyRequest {
            kind: "client".into(),
            tenant_id: "acme".into(),
            subject: "ada".into(),
            ..Default::default()
        };
        client.create_key(authorized(key)).await.expect("a key");
        let trust = pb::SetTrustRequest {
            tenant: "acme".into(),
            account: "api".into(),
            trusted: true,
            ..Default::default()
        };
        client.set_trust(authorized(trust)).await.expect("a trust");
        for (list, differing) in [
            ("key list", &["id", "created_unix", "created_by"][..]),
            ("tenant trusts", &["account"]),
        ] {
            let mut all = command(&node, list)
                .await
                .as_array()
                .expect("a list")
                .clone();
            for record in &mut all {
                differing
                    .iter()
                    .for_each(|field| record[*field] = Value::Null);
            }
            assert_eq!(all, [0; 3].map(|_| all[0].clone()), "{list}");
            assert_eq!(all[0]["manage"], false);
        }
    });
}

#[test]
fn o_set_2_flag_of_a_trust_replaces_only_its_own_restriction() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let function = command(&node, "publish llm").await["function"]["id"].clone();
        let trust = "tenant trust default --issuer https://id.example.test --audience calls";
        for (flags, expected) in [
            (
                "--claim groups=ml --subject a*",
                json!([["a*"], ["groups=ml"], []]),
            ),
            ("--function llm", json!([["a*"], ["groups=ml"], [function]])),
            ("--subject b*", json!([["b*"], ["groups=ml"], [function]])),
            ("--clear claims,functions", json!([["b*"], [], []])),
        ] {
            let reply = command(&node, &format!("{trust} {flags}")).await;
            assert_eq!(
                json!([reply["subjects"], reply["claims"], reply["function_ids"]]),
                expected,
                "{flags}"
            );
        }
    });
}

#[test]
fn o_set_1_trust_that_moves_to_another_tenant_keeps_nothing_at_either_format() {
    for format in [
        pontoon_proto::format::MIN_SERVED_FORMAT,
        pontoon_proto::format::FORMAT,
    ] {
        run(async |sim| {
            let cluster = pontoon_sim::Cluster::new(&sim, &[("n1", "eu")]);
            cluster
                .set("cluster.max_format", i64::from(format))
                .start_all()
                .await;
            let node = cluster.node("n1");
            let trust = "issuer = 'https://id.example.test'\naudience = 'calls'";
            let rights =
                "manage = true\nclaims = ['groups=a']\njwks_uri = 'https://id.example.test/a'";
            apply(
                &sim,
                &node,
                &format!("[[tenants.a.trusts]]\n{trust}\n{rights}\n"),
            )
            .await;
            let file = sim.directory().join("moved.toml");
            let text = format!("[tenants.a]\n[[tenants.b.trusts]]\n{trust}\nsubjects = ['bob']\n");
            std::fs::write(&file, text).expect("a writable directory");
            command(&node, &format!("apply -f {} --prune --yes", file.display())).await;
            let moved = &command(&node, "tenant trusts").await[0];
            assert_eq!(
                json!([moved["subjects"], moved["claims"], moved["manage"]]),
                json!([["bob"], [], false])
            );
            assert!(!moved.to_string().contains("example.test/a"), "{moved}");
        });
    }
}

#[test]
fn every_setting_of_a_key_survives_every_path() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        command(&node, "tenant create acme").await;
        let flags = "key create --kind client --tenant acme --subject ada --expires-in 1h --one-session --may-mint --allow";
        let shown = node
            .admin(&Vec::from_iter(flags.split(' ').chain(["POST /v1/*"])))
            .await;
        let shown = &shown["key"];
        assert!(
            shown["one_session"] == true && shown["may_mint"] == true,
            "{shown}"
        );
        assert_eq!(shown["allow"][0], "POST /v1/*");
        // `backup` tests revoked keys, `calls/budgets.rs` a user header, and `calls/public_routes.rs` a public key.
        let catalogs = with_copies(&sim, &node).await;
        for (path, catalog) in &catalogs {
            assert_eq!(
                records(catalog, "keys"),
                records(&catalogs[0].1, "keys"),
                "{path}"
            );
        }
    });
}

#[test]
fn version_set_needs_the_admin_role_for_the_name_and_the_state() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let version = pontoon_sim::Function::create(&cluster, "acme", &[])
            .await
            .version;
        let (operator, _) = create_key(&node, &["operator"]).await;
        let set = async |flag, value| {
            node.command_as(&operator, &["version", "set", &version, flag, value])
                .await
        };
        set("--protect", "1s").await.expect("an operator's setting");
        error_text(set("--name", "other").await, Code::Permission);
        error_text(set("--state", "inactive").await, Code::Permission);
    });
}
