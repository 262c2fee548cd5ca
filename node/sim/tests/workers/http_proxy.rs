//! A mock ingress: a round-robin HTTP proxy in front of the nodes' worker ports. Like nginx, it forwards gRPC but not CONNECT,
//! and closes both directions of a connection when either ends.

use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use pontoon_sim::Sim;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink, split};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    /// Rejects CONNECT, and forwards WebSockets.
    Ingress,
    /// Never responds to CONNECT, and forwards WebSockets.
    IgnoresConnect,
    /// Rejects both.
    GrpcOnly,
    /// As `Ingress`, but stops forwarding to the node after 4 KiB.
    StallsUploads,
    /// The same towards the sidecar.
    StallsDownloads,
}

/// Starts the proxy on a machine of its own, and returns its address.
pub fn start(sim: &Sim, name: &str, backends: &[SocketAddr], behavior: Behavior) -> String {
    let machine = sim.machine(name, "");
    let address = machine.address(443);
    let process = machine.process(name);
    let listener = process.host().enter(|| TcpListener::bind(address));
    let listener = listener.expect("a free port");
    let backends = backends.to_vec();
    process.spawn(async move {
        for backend in backends.into_iter().cycle() {
            let (stream, _) = listener.accept().await.expect("a connection");
            tasks::spawn(Kind::Worker, "forward", forward(stream, backend, behavior));
        }
    });
    address.to_string()
}

async fn forward(mut client: TcpStream, backend: SocketAddr, behavior: Behavior) -> io::Result<()> {
    let mut first = [0];
    client.peek(&mut first).await?;
    if first == *b"C" || (first == *b"G" && behavior == Behavior::GrpcOnly) {
        if behavior != Behavior::IgnoresConnect {
            client
                .write_all(b"HTTP/1.1 405 Not Allowed\r\ncontent-length: 0\r\n\r\n")
                .await?;
        }
        return copy(&mut client, &mut sink()).await.map(drop);
    }
    let (from_client, to_client) = split(client);
    let (from_node, to_node) = split(TcpStream::connect(backend).await?);
    let direction = async |from: tokio::io::ReadHalf<TcpStream>, mut to, stalls: Behavior| {
        let mut from = from.take(if behavior == stalls { 4096 } else { u64::MAX });
        copy(&mut from, &mut to).await?;
        copy(&mut from.into_inner(), &mut sink()).await.map(drop)
    };
    tokio::select! {
        ended = direction(from_client, to_node, Behavior::StallsUploads) => ended,
        ended = direction(from_node, to_client, Behavior::StallsDownloads) => ended,
    }
}
