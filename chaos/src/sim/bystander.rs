//! A client that calls its own region's workers at its own region's node. While that region has a quorum, the outage of another and
//! its return must cost the client no call, and no connection: some libraries fail the call after a GOAWAY (C-LSN-7e).

use super::world::World;
use pontoon_sim::{Client, Cluster, Function, Node, Response, Sidecar, millis};
use std::time::Duration;

pub(super) struct Bystander {
    client: Client,
    node: Node,
}

impl Bystander {
    /// Creates the client, and configures the nodes to locate it in its region.
    pub(super) fn new(cluster: &Cluster, node: &Node) -> Bystander {
        let client = Client::on_machine(cluster.sim(), "bystander", &node.region);
        let prefix = format!("{}/32", client.process.machine().ip());
        cluster
            .set("dns_service.listen", "0.0.0.0:53")
            .set("dns_service.zone", "gw.test")
            .set(
                "dns_service.prefixes",
                toml::Table::from_iter([(prefix, node.region.as_str().into())]),
            );
        Bystander {
            client,
            node: node.clone(),
        }
    }

    /// Attaches a worker with sessions and a stateless one.
    pub(super) async fn attach(&self, cluster: &Cluster) -> [Function; 2] {
        let stateful = Function::create(cluster, "local", &["--slots", "8"]).await;
        let stateless = stateful
            .add_version(cluster, &["--stateless", "--slots", "8"])
            .await;
        for (function, name) in [(&stateful, "local-sessions"), (&stateless, "local-calls")] {
            Sidecar::attach(cluster, function, name, &self.node.region, &[]).await;
        }
        [stateful, stateless]
    }

    /// Connects now, and calls until that time: without a session, in one session, and in new ones.
    pub(super) async fn keep_calling(
        &self,
        world: &World,
        [stateful, stateless]: &[Function; 2],
        until: Duration,
    ) {
        let check = |response: Response| {
            if !response.is_ok() {
                world.fail(
                    "bystander",
                    format_args!("a call in a working region has failed: {response:?}"),
                );
            }
            response
        };
        let connection = self.client.connect(&self.node).await;
        let first = check(connection.sum(&stateful.headers(&[]), 1).await);
        let id = [("nvcf-reqid", first.header("nvcf-reqid").unwrap_or_default())];
        while world.now() < until {
            if connection.is_closed() {
                return world.fail(
                    "bystander",
                    "a node has closed the connection of its own region's client",
                );
            }
            check(connection.sum(&stateless.headers(&[]), 1).await);
            check(connection.sum(&stateful.headers(&id), 1).await);
            check(self.client.sum(&self.node, stateful, &[]).await);
            world.sim.advance(millis(700)).await;
        }
    }
}
