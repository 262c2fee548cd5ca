//! A reload that fails, or is not possible, leaves the node serving with its old binary and settings.

use super::{Node, Single};
use crate::support::cluster::folder;
use crate::support::member::free;
use crate::support::small_cluster::{Call, await_readiness, await_three_voters, members};
use crate::support::{cli, turn};
use std::fs;
use std::net::{TcpListener, TcpStream};

#[test]
fn o_rld_2_failed_check_changes_nothing() {
    let _turn = turn();
    let single = Single::start(&["--slots", "2"]);
    let node = &single.node;
    let call = single.hold("/held");
    let settings = || node.settings.clone();
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("an address").to_string();

    for (settings, code, cause) in [
        (
            settings().with("limits.streams_maxx", 1),
            64,
            "streams_maxx",
        ),
        (settings().with("listen.client", &*taken), 1, &*taken),
        (
            settings().with("region", "us"),
            1,
            "`region`, which identifies the node and its data: restore its old value",
        ),
    ] {
        let error = cli::fail(code, &mut node.reload_with(&settings));
        assert!(
            error.contains(cause) && error.trim_end().ends_with("serves as before."),
            "{error}"
        );
    }
    let mut command = node.reload_with(&settings());
    fs::write(command.get_args().last().expect("a path"), "[limits").expect("written");
    let error = cli::fail(64, &mut command);
    assert!(
        error.contains("--check") && error.contains("serves as before"),
        "{error}"
    );
    for (script, cause) in [
        ("exit 64", "install the newer release again"),
        ("kill -SEGV $$", "SIGSEGV"),
    ] {
        node.install(script);
        let error = cli::fail(1, &mut node.reload_with(&settings()));
        assert!(error.contains(cause), "{error}");
    }
    let health = node.ask(&["cluster", "health"])["notes"].to_string();
    assert!(health.contains("differs from the running one"), "{health}");
    node.ask(&["node", "drain", "n1", "--deadline", "10m", "--force"]);
    let error = cli::fail(75, &mut node.reload_with(&settings()));
    assert!(error.contains("undrain"), "{error}");

    assert!(node.later_processes().is_empty());
    single.worker.release("/held");
    call.returns(200);
}

#[test]
fn o_rld_2_old_settings_serve_again_if_the_successor_fails_to_start() {
    let _turn = turn();
    let single = Single::start(&["--stateless", "--slots", "2"]);
    let node = &single.node;
    let call = single.hold("/held");
    let new_port = free();
    // Only the data directory shows that this token is wrong.
    let token = node.folder.join("join-token");
    let right = fs::read(&token).expect("a token");
    fs::write(&token, "the join token of another cluster").expect("written");

    let moved = node.settings.clone().with("listen.client", &*new_port);
    let error = cli::fail(1, &mut node.reload_with(&moved));
    assert!(
        error.contains("join token") && error.contains("before the reload serves again"),
        "{error}"
    );
    assert!(TcpStream::connect(&new_port).is_err());
    single.call("/after").returns(200);

    fs::write(&token, right).expect("written");
    cli::run(&mut node.reload_with(&moved));
    Call::send(&new_port, "/moved", &single.function.keys(&[])).returns(200);
    assert!(TcpStream::connect(&node.member.client).is_err());
    single.worker.release("/held");
    call.returns(200);
}

#[test]
fn o_rld_1_listener_moves_to_another_address_on_the_same_port() {
    let _turn = turn();
    let single = Single::start(&["--stateless"]);
    let node = &single.node;
    let port = node.member.client.rsplit_once(':').expect("a port").1;
    // The kernel treats this as the same address, as it does with a wildcard. A test must not listen beyond loopback.
    for address in ["[::ffff:127.0.0.1]", "127.0.0.1"] {
        let settings = node
            .settings
            .clone()
            .with("insecure", true)
            .with("listen.client", format!("{address}:{port}"));
        cli::run(&mut node.reload_with(&settings));
        single.call("/short").returns(200);
    }
}

#[test]
fn o_rld_5_reload_is_rejected_if_a_group_needs_this_voter() {
    let _turn = turn();
    let folder = folder();
    let settings = members(&folder, 3).into_iter().zip(["n1", "n2", "n3"]);
    let mut nodes = Vec::from_iter(
        settings.map(|(settings, name)| Node::start(folder.clone(), name, settings)),
    );
    nodes
        .iter()
        .for_each(|node| drop(await_readiness(&node.member, 200)));
    await_three_voters(&nodes[0].member);

    nodes.remove(2).member.kill();
    nodes[0].member.says(&["peer is unresponsive"]);
    let error = cli::fail(75, &mut nodes[0].changed());
    assert!(
        error.contains("quorum") && error.contains("cluster health"),
        "{error}"
    );
    assert!(nodes[0].later_processes().is_empty());
}
