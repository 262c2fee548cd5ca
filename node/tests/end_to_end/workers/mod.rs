//! Tests of workers and sidecars with real processes, third-party programs and TLS. This file has their shared cluster and
//! helpers. `node/sim/tests/workers` has the other tests.
//!
//! The nodes of the shared cluster advertise an unreachable worker port, so a sidecar can dial only the addresses in `--nodes`.
//! [`plain`] and [`balancers`] use HAProxy, and [`ingress`] also nginx.
//! [`ordinary`] and [`crowds`] call unmodified third-party servers: with one client, and with many concurrent ones.
//!
//! [`early_responses`] and [`truncation`] test how the kernel closes connections, with the scripted workers of [`fixtures`].
//! [`health_checks`] and [`routes`] need TLS, [`reattachment`], [`canary`], [`doubts`] and [`run_directories`] child processes, and [`forward_proxies`] environment variables.
//! [`rejections`] reads the exit code of a process, and [`forking`] needs servers with several processes.

mod balancers;
mod canary;
mod crowds;
mod descendants;
mod doubts;
mod early_responses;
mod fixtures;
mod forking;
mod forward_proxies;
mod grpc_libraries;
mod health_checks;
mod ingress;
mod last_bytes;
mod ordinary;
mod plain;
mod reattachment;
mod rejections;
mod routes;
mod run_directories;
mod truncation;

use crate::support::client::Client;
use crate::support::cluster::{self, Cluster};
use crate::support::ops::series;
use crate::support::raw;
use crate::support::shared::Shared;
use crate::support::worker::{Function, find};
use serde_json::{Value, json};

/// Makes the nodes advertise an unreachable worker address.
const NOWHERE: (&str, &str) = ("PONTOON__ADVERTISE__WORKER", "127.0.0.1:1");

/// The domain whose subdomains name functions.
const DOMAIN: (&str, &str) = ("PONTOON__CLIENTS__FUNCTION_DOMAIN", "fn.test");

/// The cluster that most tests share: three regions of one node each.
fn shared() -> &'static Cluster {
    static SHARED: Shared<Cluster> = Shared::new(Cluster::interrupt);
    SHARED.get(|| Cluster::start_with(&cluster::folder(), &["--slots", "64"], &[NOWHERE, DOMAIN]))
}

/// How many tunnels were relayed so far.
fn relayed(cluster: &Cluster) -> f64 {
    let nodes = cluster.ready().nodes.iter();
    nodes
        .map(|node| series(&node.ops, "pontoon_relays_total{result=\"ok\"}"))
        .sum()
}

/// The names of the nodes where a worker is attached.
fn attached_at(cluster: &Cluster, name: &str) -> Option<Vec<String>> {
    let worker = find(cluster, name)?;
    let at = worker["attached_at"].as_array()?.iter();
    at.map(|at| at.as_str().map(str::to_owned)).collect()
}

/// A session's record in its directory. It is kept for a minute after the session ends.
#[track_caller]
fn show(cluster: &Cluster, id: &str) -> Value {
    cluster.ask(&["session", "show", id])
}

/// Asserts that a call with this session's cookie gets 404, and that the cookie is cleared.
#[track_caller]
fn is_gone(cluster: &Cluster, region: &str, function: &Function, id: &str) {
    let cookie = format!("nvcf-request-id={id}");
    let keys = function.keys(&[("cookie", &cookie)]);
    let answer = raw::exchange(cluster.client_address(region), "GET", "/", &keys);
    assert_eq!(answer.status, 404, "{answer:?}");
    assert_eq!(answer.text(), "no existing session found");
    let cleared = answer.all("set-cookie");
    assert_eq!(cleared.len(), 2, "{cleared:?}");
    assert_eq!(cleared[0], "nvcf-request-id=; Max-Age=0");
}

/// A bidirectional stream to the echo worker. Opening it exchanges one message.
pub struct Stream<'a> {
    client: &'a Client,
    name: String,
}

impl Stream<'_> {
    #[track_caller]
    pub fn open<'a>(client: &'a Client, channel: &str, keys: &[(&str, &str)]) -> Stream<'a> {
        let name = format!("stream on {channel}");
        client.run(json!({
            "do": "stream_open", "channel": channel, "stream": name, "method": "/test.Echo/Bidi",
            "metadata": keys, "timeout": 120,
        }));
        let stream = Stream { client, name };
        stream.echoes("first");
        stream
    }

    #[track_caller]
    pub fn echoes(&self, message: &str) {
        self.client
            .run(json!({"do": "stream_send", "stream": self.name, "message": message}));
        let next = self.next();
        assert_eq!(next["message"], format!("echo {message}"), "{next}");
    }

    /// The next message, or the final status.
    #[track_caller]
    fn next(&self) -> Value {
        self.client
            .run(json!({"do": "stream_next", "stream": self.name}))
    }

    /// Half-closes the stream, and asserts that the worker ends it with OK.
    #[track_caller]
    pub fn assert_ends_ok(&self) {
        self.client
            .run(json!({"do": "stream_finish", "stream": self.name}));
        let end = self.next();
        assert_eq!(end["code"], 0, "{end}");
    }
}
