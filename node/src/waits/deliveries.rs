//! Remembers whether this node's deliveries to the webhook fail, for `pontoon status` (O-WHY-3).

use parking_lot::Mutex;
use pontoon_findings::Kind;
use pontoon_net::clock;
use pontoon_proto::peer::Warning;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a failure is reported if no later message succeeds.
const SHOWN_FOR: Duration = Duration::from_secs(120);

/// The sources of failures. A success of one says nothing about the others.
#[derive(Clone, Copy)]
pub(super) enum Stream {
    Waits,
    Events,
    Overflow,
}

/// The time and the cause of a failure.
type Failure = Option<(Instant, String)>;

/// The last result of each stream. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Deliveries(Arc<Mutex<[Failure; 3]>>);

impl Deliveries {
    /// Returns whether this is the first failure in a row.
    pub(super) fn record(&self, stream: Stream, result: &Result<(), String>) -> bool {
        let failure = result.clone().err().map(|why| (clock::now(), why));
        std::mem::replace(&mut self.0.lock()[stream as usize], failure).is_none() && result.is_err()
    }

    /// The warning of the node with this name.
    pub fn warning(&self, node: &str) -> Option<Warning> {
        let failures = self.0.lock();
        let (_, why) = failures
            .iter()
            .flatten()
            .find(|(at, _)| at.elapsed() < SHOWN_FOR)?;
        Some(Warning {
            what: format!("node {node} can't deliver to the webhook: {why}"),
            cure: "check the receiver, and that every node can reach webhook.url".to_owned(),
            is_problem: false,
            kind: Kind::Setting.into(),
            subject: node.to_owned(),
        })
    }
}
