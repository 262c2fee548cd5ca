//! The fixture of the worker tests: a cluster with a client, and shared helpers for calls, sidecars and tunnels.

use bytes::Bytes;
use pontoon_sim::{
    Call, Client, Cluster, Connection, ECHO, Function, Node, Sidecar, Sim, TcpConnection, Worker,
    secs,
};
use serde_json::Value;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// A cluster of one node.
pub const ONE_NODE: [(&str, &str); 1] = [("n1", "eu")];

/// A worker port that refuses connections. If nodes advertise it, a sidecar reaches only the addresses in `--nodes`.
pub const UNREACHABLE: &str = "127.0.0.1:1";

/// The timeout for an event that needs only a few messages and commits.
pub const PROMPTLY: Duration = secs(1);

pub const RELAYED: &str = "pontoon_relays_total{result=\"ok\"}";
pub const RELAYS_ACTIVE: &str = "pontoon_relays_active";
pub const TUNNELS_ACTIVE: &str = "nvcf_grpc_proxy_service_worker_connections_active";
pub const SIDECAR_TUNNELS: &str = "pontoon_sidecar_tunnels_open";

pub const ABSORB: (&str, &str) = ("x-nvcf-absorb", "true");

pub type Headers<'a> = &'a [(&'a str, &'a str)];

pub struct Fixture {
    pub sim: Sim,
    pub cluster: Cluster,
    pub nodes: Vec<Node>,
    pub client: Client,
}

impl Fixture {
    pub async fn start(sim: &Sim, members: &[(&str, &str)]) -> Fixture {
        Fixture::of(Cluster::new(sim, members)).await
    }

    /// Starts nodes that advertise [`UNREACHABLE`].
    pub async fn unreachable(sim: &Sim, members: &[(&str, &str)]) -> Fixture {
        let cluster = Cluster::new(sim, members);
        cluster.set("advertise.worker", UNREACHABLE);
        Fixture::of(cluster).await
    }

    /// Starts a configured cluster.
    pub async fn of(cluster: Cluster) -> Fixture {
        cluster.start_all().await;
        Fixture {
            sim: cluster.sim().clone(),
            nodes: cluster.nodes(),
            client: Client::new(cluster.sim()),
            cluster,
        }
    }

    pub async fn function(&self, policy: &[&str]) -> Function {
        Function::create(&self.cluster, "function", policy).await
    }

    /// Starts a worker in the region of the first node, and attaches it.
    pub async fn attach(&self, function: &Function, name: &str, flags: &[&str]) -> Sidecar {
        Sidecar::attach(&self.cluster, function, name, &self.nodes[0].region, flags).await
    }

    /// Starts a sidecar that knows only these worker ports, and dials no links in advance.
    pub fn sidecar_via(
        &self,
        function: &Function,
        worker: &Worker,
        ports: &[SocketAddr],
    ) -> Sidecar {
        let ports: Vec<String> = ports.iter().map(SocketAddr::to_string).collect();
        let flags = ["--nodes", &ports.join(","), "--spare-tunnels", "0"];
        Sidecar::start(&self.cluster, function, worker, &flags)
    }

    /// Waits until a condition holds.
    pub async fn wait(&self, limit: Duration, what: &str, mut holds: impl AsyncFnMut() -> bool) {
        let check = async || holds().await.then_some(());
        self.sim.within(limit, what, check).await;
    }

    /// The sum of a series over the running nodes.
    pub async fn total(&self, series: &str) -> f64 {
        let mut total = 0.0;
        for node in self.cluster.running() {
            total += node.metric(series).await;
        }
        total
    }

    /// The open connections of a sidecar that began with CONNECT.
    pub fn connects(&self, sidecar: &Sidecar) -> Vec<TcpConnection> {
        let name = format!("{}-sidecar", sidecar.worker.name);
        let mut connections = self.sim.network().connections();
        connections.retain(|one| one.client() == name && one.is_healthy() && is_connect(one));
        connections
    }

    /// The oldest open tunnel whose first bytes contain `text`, such as a session's id.
    #[track_caller]
    pub fn tunnel(&self, sidecar: &Sidecar, text: &str) -> TcpConnection {
        let mut connects = self.connects(sidecar).into_iter();
        let found = connects.find(|one| one.first_bytes().concat().contains(text));
        found.expect("an open tunnel")
    }

    /// Sends a POST over a new HTTP/1.1 connection. Nodes may repeat idempotent methods, but never this one.
    pub fn post(&self, node: &Node, function: &Function, path: &str, more: Headers) -> Request {
        self.send(
            node.address("client"),
            "POST",
            path,
            &function.headers(more),
        )
    }

    /// Sends a request without a body over a new HTTP/1.1 connection.
    pub fn send(&self, address: SocketAddr, method: &str, path: &str, headers: Headers) -> Request {
        let client = self.client.clone();
        let method = method.to_owned();
        let path = path.to_owned();
        let owned: Vec<(String, String)> = headers
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect();
        Request(AbortOnDropHandle::new(self.client.process.spawn(
            async move {
                let headers: Vec<_> = owned
                    .iter()
                    .map(|(name, value)| (&**name, &**value))
                    .collect();
                client.http1(address, &method, &path, &headers, "").await
            },
        )))
    }
}

/// An HTTP/1.1 request in flight. Dropping it closes its connection.
pub struct Request(AbortOnDropHandle<io::Result<http::Response<Bytes>>>);

impl Request {
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }

    pub async fn response(self) -> http::Response<Bytes> {
        self.0.await.expect("no panic").expect("a response")
    }

    /// Waits for the response, which must have this status.
    pub async fn returns(self, status: u16) -> http::Response<Bytes> {
        let response = self.response().await;
        assert_eq!(response.status(), status, "{response:?}");
        response
    }
}

/// Starts a sidecar whose only node does not exist, for tests of its options.
pub fn offline_sidecar(sim: &Sim, worker: &Worker, flags: &[&str]) -> Sidecar {
    let function = Function {
        worker_key: "pnt_w_unused".to_owned(),
        tenant: String::new(),
        function: String::new(),
        version: String::new(),
        worker_key_id: String::new(),
        bearer: String::new(),
        key_id: String::new(),
    };
    let flags = [&["--nodes", "node.test:10086"], flags].concat();
    Sidecar::start(&Cluster::new(sim, &[]), &function, worker, &flags)
}

/// The worker ports of nodes.
pub fn worker_ports(nodes: &[Node]) -> Vec<SocketAddr> {
    nodes.iter().map(|node| node.address("worker")).collect()
}

/// Starts a call to [`ECHO`], and exchanges one message.
pub async fn open_stream(connection: &Connection, headers: Headers<'_>) -> Call {
    let mut stream = connection.start(ECHO, headers);
    assert_echoes(&mut stream, "first").await;
    stream
}

pub async fn assert_echoes(stream: &mut Call, message: &str) {
    assert_eq!(stream.exchange(message).await.as_deref(), Some(message));
}

/// Ends the request of a stream, which must then succeed.
pub async fn close_stream(mut stream: Call) {
    stream.close();
    let response = stream.finish().await;
    assert!(response.is_ok(), "{response:?}");
}

/// The number of slots that the sessions of a worker use.
pub async fn slots_used(sidecar: &Sidecar) -> u64 {
    let row = sidecar.listed().await.expect("the worker is listed");
    row["slots_used"].as_u64().expect("a number")
}

#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

/// Whether the connection began with a CONNECT request.
pub fn is_connect(connection: &TcpConnection) -> bool {
    connection.first_bytes()[0].starts_with("CONNECT ")
}
