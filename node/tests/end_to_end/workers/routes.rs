//! Tests that a TLS tunnel is relayed if its entry node is unreachable, but not if that node is only slow (K-CON-3).

use super::fixtures::{RequestHeaders, listen, respond};
use super::relayed;
use crate::support::cluster::{self, Cluster};
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, attached};
use crate::support::{raw, turn, wait};
use std::io::{self, BufReader};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Above the minimum head start of a route, which is 100 ms, and far below the 2 s that a handshake may take.
const HANDSHAKE_DELAY: Duration = Duration::from_millis(250);

/// A TCP proxy to a node whose address is known only after its start.
#[derive(Default)]
struct Proxy {
    node: OnceLock<String>,
    is_slow: AtomicBool,
}

impl Proxy {
    fn forward(&self, sidecar: &TcpStream) -> io::Result<()> {
        if self.is_slow.load(Ordering::SeqCst) {
            wait::emulate_delay(HANDSHAKE_DELAY);
        }
        let node = TcpStream::connect(self.node.get().ok_or(io::ErrorKind::NotConnected)?)?;
        node.set_nodelay(true)?;
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            io::copy(&mut from, &mut to).ok();
            to.shutdown(Shutdown::Write)
        };
        std::thread::scope(|scope| {
            scope.spawn(|| copy(&node, sidecar));
            copy(sidecar, &node)
        })
    }
}

#[test]
fn k_con_3_tls_tunnel_is_relayed_if_its_node_is_unreachable_but_not_if_it_is_slow() {
    let _turn = turn();
    let proxy = Arc::new(Proxy::default());
    let forwarding = Arc::clone(&proxy);
    let address = listen(move |stream| forwarding.forward(&stream));
    let advertised = ("PONTOON__ADVERTISE__WORKER", &*address);
    let cluster = Cluster::start_with(&cluster::folder(), &["--tls"], &[advertised]);
    let _logs = cluster.logs_on_panic();
    cluster.stop_sidecars();
    let nodes = &cluster.ready().nodes;
    let logs = cluster.data().join("logs");
    let worker = listen(|stream| {
        let mut stream = BufReader::new(stream);
        RequestHeaders::read(&mut stream)?;
        respond(stream.get_mut(), 200, "")
    });
    let attach = |name: &str| {
        let function = Function::create(&cluster, name, &["--slots", "16"]);
        let relays = [&*nodes[0].worker, &*nodes[1].worker];
        let mut command = Sidecar::command_with_nodes(
            &relays,
            name,
            &nodes[2].region,
            &worker,
            &function.worker_key,
        );
        command
            .args(["--spare-tunnels", "0", "--ca-file"])
            .arg(cluster.ca());
        let sidecar = Process::start(&format!("{name}-sidecar"), &logs, &mut command);
        attached(&cluster, name, 2);
        (function, sidecar)
    };
    let count_relays = |function: &Function| {
        let before = relayed(&cluster);
        let response = raw::exchange(&nodes[2].client, "GET", "/", &function.keys(&[]));
        assert_eq!(response.status, 200, "{response:?}");
        relayed(&cluster) - before
    };

    let (function, _sidecar) = attach("unreachable");
    assert!(count_relays(&function) > 0.0);

    // A new sidecar, because the first one avoids the address now.
    proxy.node.set(nodes[2].worker.clone()).expect("set once");
    let (function, _sidecar) = attach("slow");
    for is_slow in [false, true, true] {
        proxy.is_slow.store(is_slow, Ordering::SeqCst);
        assert_eq!(count_relays(&function), 0.0, "slow: {is_slow}");
    }
}
