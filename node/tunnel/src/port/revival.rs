//! Finds the nodes that still have the control stream of a dormant worker, and has them propose its attach again (K-ATT-9).

use super::WorkerPort;
use crate::timeouts;
use crate::tunnel::WorkerRef;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use pontoon_proto::peer::pass_reply::Outcome;
use pontoon_proto::worker::NodeMessage;
use std::time::Duration;

/// How long a node that responds to pings may take, besides its round trips. "Not found" waits for this (C-RSM-5).
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

impl WorkerPort {
    /// Whether this node, or a peer that responds, has a worker's control stream with a valid key. That node proposes the attach.
    pub async fn request_attach(&self, to: WorkerRef) -> bool {
        if self.attach_again(to.worker) {
            return true;
        }
        let request = &NodeMessage::default();
        let ask = |node| {
            let within = timeouts::with_round_trips(
                RESPONSE_TIMEOUT,
                self.nodes.distance(node).unwrap_or_default(),
            );
            self.pass(to.worker, node, request, clock::now() + within)
        };
        let responses = FuturesUnordered::from_iter(self.responding_peers().map(ask));
        responses
            .any(|(_, outcome)| std::future::ready(outcome == Outcome::Passed))
            .await
    }

    /// Makes a worker's control stream at this node check its attach. False if there is none with a valid key.
    pub(super) fn attach_again(&self, worker: WorkerId) -> bool {
        let is_valid = |key| self.directories.is_key_valid(key) != Some(false);
        self.sidecars.request_check(worker, is_valid)
    }
}
