//! Tests that peers and sidecars find a node before its cached DNS record expires, if it restarts at another address under the
//! same name, as a pod does in a rolling update (O-LIV-2).

use crate::support::cluster::folder;
use crate::support::gated_worker::GatedWorker;
use crate::support::member::{ADMIN_TOKEN, Settings, free};
use crate::support::small_cluster::{
    self, REGION, WITHIN, advertising, attach, await_readiness, await_status, call,
    create_function, members, members_at,
};
use crate::support::worker::Sidecar;
use crate::support::{turn, wait};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const OLD: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 1);
const NEW: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// In seconds. Pontoon limits it to 60.
const TTL: u32 = 3_600;

/// The timeout for finding the new address: less than the limited TTL.
const FOUND_WITHIN: Duration = Duration::from_secs(40);

/// A DNS server that resolves every name to one address.
struct Dns {
    address: String,
    record: Arc<AtomicU32>,
}

impl Dns {
    fn start() -> Dns {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let address = socket.local_addr().expect("an address").to_string();
        let record = Arc::new(AtomicU32::new(OLD.into()));
        let current = Arc::clone(&record);
        std::thread::spawn(move || {
            let mut query = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut query) {
                if let Some(response) = respond(&query[..length], current.load(Ordering::SeqCst)) {
                    socket.send_to(&response, from).ok();
                }
            }
        });
        Dns { address, record }
    }

    fn point_at(&self, address: Ipv4Addr) {
        self.record.store(address.into(), Ordering::SeqCst);
    }
}

/// The response to a query (RFC 1035, section 4.1): one record for type A, and none for other types.
fn respond(query: &[u8], address: u32) -> Option<Vec<u8>> {
    let name = query.get(12..)?.iter().position(|byte| *byte == 0)? + 1;
    let question = query.get(12..12 + name + 4)?;
    let is_a = question[name..name + 2] == [0, 1];
    let header = [0x85, 0x80, 0, 1, 0, u8::from(is_a), 0, 0, 0, 0];
    let mut response = [&query[..2], &header, question].concat();
    if is_a {
        response.extend([0xc0, 12, 0, 1, 0, 1]);
        response.extend(TTL.to_be_bytes());
        response.extend([0, 4]);
        response.extend(address.to_be_bytes());
    }
    Some(response)
}

/// An address with the same port at another host.
fn at(host: impl std::fmt::Display, address: &str) -> String {
    format!("{host}:{}", address.rsplit_once(':').expect("a port").1)
}

fn resolving(settings: Settings, dns: &Dns) -> Settings {
    let servers = ("servers".to_owned(), vec![dns.address.clone()].into());
    settings
        .with("insecure", true)
        .with("dns", toml::Table::from_iter([servers]))
}

/// Proves O-LIV-2b.
#[test]
fn o_liv_2_peers_find_a_moved_node_before_the_ttl_ends() {
    let _turn = turn();
    let folder = folder();
    let dns = Dns::start();
    let port = free();
    let name = at("n3.pods.test", &port);
    let settings = members_at(&folder, &[free(), free(), name.clone()]).into_iter();
    let mut settings: Vec<_> = settings.map(|one| resolving(one, &dns)).collect();
    settings[2] = advertising(settings[2].clone(), "peer", &name).with("listen.peer", &*port);
    let mut nodes = small_cluster::start(&folder, &settings);

    nodes.remove(2).kill();
    wait::until(WITHIN, "the others have a leader", || {
        nodes[0].ask(ADMIN_TOKEN, &["key", "create", "--kind", "viewer"])
    });
    let moved = settings[2].clone().with("listen.peer", at(NEW, &port));
    let moved = moved.start("n3-moved", &folder);
    // It can dial the leaders, but DNS still has its old address.
    wait::until(WITHIN, "the node waits for its leaders", || {
        let (status, page) = moved.page("/readyz")?;
        assert_eq!(status, 503, "{page}");
        page.contains("the leader has not reached this node yet")
            .then_some(())
    });

    dns.point_at(NEW);
    wait::until(FOUND_WITHIN, "the node is ready", || {
        moved.page("/readyz").filter(|(status, _)| *status == 200)
    });
    // The update goes on with the next node, and a quorum remains.
    nodes.remove(0).kill();
    wait::until(WITHIN, "a write commits", || {
        moved.ask(ADMIN_TOKEN, &["key", "create", "--kind", "viewer"])
    });
}

#[test]
fn o_liv_2_a_sidecar_finds_a_moved_node_before_the_ttl_ends() {
    let _turn = turn();
    let folder = folder();
    let dns = Dns::start();
    let settings = members(&folder, 1).remove(0);
    let worker = GatedWorker::start();
    let port = settings.address("worker");
    let name = at("n1.pods.test", &port);
    let settings = advertising(resolving(settings, &dns), "worker", &name);
    let node = small_cluster::start(&folder, std::slice::from_ref(&settings)).remove(0);
    let function = create_function(&node, "web", &["--stateless", "--wait", "2s"]);
    let mut command = Sidecar::command_with_nodes(
        &[&name],
        "web",
        REGION,
        &worker.address,
        &function.worker_key,
    );
    let _sidecar = attach(&node, &folder, "web", command.args(["--dns", &dns.address]));
    await_status(&node, &function, 200);

    node.kill();
    dns.point_at(NEW);
    let moved = settings
        .with("listen.worker", at(NEW, &port))
        .start("n1-moved", &folder);
    await_readiness(&moved, 200);
    wait::until(FOUND_WITHIN, "a call is served", || {
        (call(&moved, &function, "/work").response().0 == 200).then_some(())
    });
}
