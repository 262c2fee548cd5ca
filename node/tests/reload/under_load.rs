//! No client notices a reload under random load, with TLS, sessions, pins, queued calls, LLM streams, WebSockets and breaking links.

use super::Node;
use super::load::{Client, Protocol};
use super::server::{Server, break_links};
use crate::support::cluster::{binary, folder};
use crate::support::member::{Settings, free};
use crate::support::small_cluster::{
    REGION, WITHIN, advertising, attach, await_readiness, await_three_voters, command,
    create_function, members,
};
use crate::support::worker::{Function, Sidecar};
use crate::support::{cli, turn, wait};
use pontoon_health::DAY;
use pontoon_net::socket;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::dial::Trust;
use std::path::Path;
use std::process::Command;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The slots of the LLM server. More clients call it, so some always wait.
const SLOTS: usize = 2;

/// Gives the nodes a certificate for clients, and returns the trust in it.
fn with_tls(folder: &Path, settings: &mut [Settings]) -> Trust {
    let cert = |arguments: &[&str]| {
        cli::run(
            Command::new(binary())
                .arg("cert")
                .args(arguments)
                .current_dir(folder),
        )
    };
    cert(&["ca", "--out", "ca", "--cluster", "tests"]);
    cert(&[
        "node",
        "--ca",
        "ca",
        "--name",
        "all",
        "--san",
        "127.0.0.1",
        "--out",
        "all",
    ]);
    let file = |key: &str, name| {
        (
            key.to_owned(),
            folder.join("all").join(name).display().to_string().into(),
        )
    };
    let table = toml::Table::from_iter([
        file("client_cert_file", "node.pem"),
        file("client_key_file", "node.key"),
    ]);
    for one in settings {
        *one = one
            .clone()
            .with("tls", table.clone())
            .with("listen.client_tls", free());
    }
    Trust::open(&folder.join("ca/ca.pem")).expect("a CA")
}

/// Reloads each of `count` nodes this many times.
fn reload_under_load(count: usize, rounds: usize) {
    let _turn = turn();
    let runtime = pontoon_net::cores::runtime(2).build().expect("a runtime");
    let _inside = runtime.enter();
    let folder = folder();
    let mut settings = members(&folder, count);
    let trust = with_tls(&folder, &mut settings);
    let stop = CancellationToken::new();
    let has_begun = CancellationToken::new();
    let mut worker_ports = Vec::new();
    let mut nodes = Vec::new();
    for (settings, name) in settings.into_iter().zip(["n1", "n2", "n3"]) {
        let listener = runtime
            .block_on(socket::listen("a proxy", "127.0.0.1:0"))
            .expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let tokens = [has_begun.clone(), stop.clone()];
        let breaks = move || tokens[0].is_cancelled() && !tokens[1].is_cancelled();
        tasks::spawn(
            Kind::Worker,
            "proxy",
            break_links(listener, settings.address("worker"), breaks),
        );
        nodes.push(Node::start(
            folder.clone(),
            name,
            advertising(settings, "worker", &address),
        ));
        worker_ports.push(address);
    }
    nodes
        .iter()
        .for_each(|node| drop(await_readiness(&node.member, 200)));
    if count == 3 {
        await_three_voters(&nodes[0].member);
    }
    let server = runtime.block_on(Server::start());
    let first = &nodes[0].member;
    let web = create_function(first, "web", &["--slots", "16"]);
    let llm = create_function(
        first,
        "llm",
        &[
            "--stateless",
            "--api",
            "openai",
            "--slots",
            &SLOTS.to_string(),
            "--queue",
            "10m",
        ],
    );
    nodes[0].ask(&[
        "tenant",
        "limit",
        &llm.tenant,
        "--user-tokens",
        "1000000M/day",
    ]);
    let first_day = pontoon_net::clock::unix_seconds() / DAY;
    let ports = Vec::from_iter(worker_ports.iter().map(String::as_str));
    let _sidecars = [("web", &web), ("llm", &llm)].map(|(name, function)| {
        attach(
            first,
            &folder,
            name,
            &mut Sidecar::command_with_nodes(
                &ports,
                name,
                REGION,
                &server.address,
                &function.worker_key,
            ),
        )
    });

    // Its calls queue for longer than `--wait`, so its links must not break.
    let slow = create_function(
        first,
        "slow",
        &[
            "--stateless",
            "--slots",
            "1",
            "--wait",
            "2s",
            "--queue",
            "10m",
        ],
    );
    let slow_server = runtime.block_on(Server::start());
    let ports = Vec::from_iter(nodes.iter().map(|node| node.settings.address("worker")));
    let ports = Vec::from_iter(ports.iter().map(String::as_str));
    let mut sidecar = Sidecar::command_with_nodes(
        &ports,
        "slow",
        REGION,
        &slow_server.address,
        &slow.worker_key,
    );
    let _sidecar = attach(first, &folder, "slow", &mut sidecar);

    let mut others = Vec::new();
    let mut completions = Vec::new();
    for node in &nodes {
        let client = |function: &Function| Client {
            address: node.settings.address("client_tls"),
            trust: trust.clone(),
            function: function.clone(),
            stop: stop.clone(),
        };
        for protocol in [Protocol::Http1, Protocol::Http2]
            .into_iter()
            .cycle()
            .take(if count == 1 { 4 } else { 2 })
        {
            completions.push(tasks::spawn(
                Kind::Worker,
                "completions",
                client(&llm).completions(protocol),
            ));
        }
        others.extend(
            [Protocol::Http1, Protocol::Http2].map(|protocol| {
                tasks::spawn(Kind::Worker, "pinned", client(&web).pinned(protocol))
            }),
        );
        for _ in 0..3 / count {
            others.push(tasks::spawn(
                Kind::Worker,
                "long waits",
                client(&slow).long_completions(),
            ));
        }
        others.push(tasks::spawn(
            Kind::Worker,
            "websockets",
            client(&web).websockets(),
        ));
        others.push(tasks::spawn(
            Kind::Worker,
            "model lists",
            client(&llm).model_lists(),
        ));
    }
    let sessions =
        |node: &Node| {
            let listed = node.ask(&["session", "list"]);
            Vec::from_iter(
                listed.as_array().expect("a list").iter().map(|one| {
                    ["request_id", "worker_id", "slot"].map(|field| one[field].to_string())
                }),
            )
        };
    let before = wait::until(WITHIN, "all sessions are open", || {
        Some(sessions(&nodes[0])).filter(|all| all.len() == 3 * count)
    });

    has_begun.cancel();
    for index in (0..count).cycle().take(count * rounds) {
        let node = &mut nodes[index];
        wait::until(WITHIN, "there is room for another retired process", || {
            (node.listed().len() <= 4).then_some(())
        });
        node.reload();
        assert!(
            !others
                .iter()
                .chain(&completions)
                .any(JoinHandle::is_finished),
            "a client has failed"
        );
    }
    assert_eq!(sessions(&nodes[0]), before);
    stop.cancel();
    let results = |clients: Vec<JoinHandle<u64>>| {
        runtime
            .block_on(futures::future::try_join_all(clients))
            .expect("no client has failed")
    };
    assert!(!results(others).contains(&0));
    let tokens: u64 = results(completions).into_iter().sum();

    let (streams, peak) = server.streams();
    assert_eq!(peak, SLOTS);
    nodes.iter().for_each(|node| drop(node.await_retired(0)));
    let usage = nodes[0].ask(&["usage", "--by", "function"]);
    let rows = usage["rows"].as_array().expect("rows");
    let row = rows
        .iter()
        .find(|row| row.to_string().contains("llm"))
        .expect("a row");
    assert_eq!(
        ["calls", "failures", "output_tokens"].map(|field| row[field].as_u64()),
        [streams, 0, tokens].map(Some),
        "{usage}"
    );
    let spent = tokens + row["input_tokens"].as_u64().expect("a number");
    wait::until(WITHIN, "the budget has each token once", || {
        let usage = nodes[0].ask(&["usage"]);
        let has_all = usage["rows"]
            .as_array()?
            .iter()
            .any(|row| row["budget_tokens_used"] == spent);
        // A budget begins again at midnight.
        (has_all || pontoon_net::clock::unix_seconds() / DAY > first_day).then_some(())
    });
    cli::run(&mut command(&nodes[0].member, &["cluster", "health"]));
    assert!(
        nodes
            .iter()
            .all(|node| !node.member.process().output().contains("panicked"))
    );
}

/// Proves C-USR-3.
#[test]
fn o_rld_1_only_node_is_reloaded_under_load() {
    reload_under_load(1, 3);
}

#[test]
fn o_rld_1_each_of_three_nodes_is_reloaded_under_load() {
    reload_under_load(3, 1);
}

#[test]
#[ignore = "slow"]
fn o_rld_1_only_node_is_reloaded_twenty_times_under_load() {
    reload_under_load(1, 20);
}

#[test]
#[ignore = "slow"]
fn o_rld_1_each_of_three_nodes_is_reloaded_twenty_times_under_load() {
    reload_under_load(3, 20);
}
