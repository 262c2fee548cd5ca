//! The workload for a stateless function: each client makes sequential calls, and occasionally switches nodes.

use super::connection::{self, Connection};
use super::{Client, RETRY};
use crate::history::{Kind, Op, Outcome};
use std::time::Duration;

/// The duration of a call at the worker, in milliseconds: the minimum, and the exclusive limit of a random addition. Calls
/// take longer than a round trip, so that calls from other regions can fill a worker.
const TAKES: (usize, usize) = (100, 300);

impl Client {
    /// Makes calls until the run finishes.
    pub(super) async fn call_workers(mut self) {
        let mut at: Option<(usize, Connection)> = None;
        while !*self.stopped.borrow() {
            let workload = &self.shared.workload;
            let pause = workload.pause_ms;
            let leaves = workload.resumes;
            self.pause(Duration::from_millis(pause)).await;
            let stays = self.seed.fraction() >= leaves;
            let start = self.shared.record.now();
            let nodes = self.shared.entries.clone();
            let (node, dialed) = match at.take() {
                Some((node, connection)) if stays && connection.is_open() => (node, Ok(connection)),
                _ => self.dial(&nodes).await,
            };
            let takes = TAKES.0 + self.seed.below(TAKES.1);
            let (id, said) = match dialed {
                Ok(mut connection) => {
                    let said = connection.work(takes).await;
                    at = Some((node, connection));
                    said
                }
                Err(outcome) => (None, Err(outcome)),
            };
            if said.as_ref().is_err_and(connection::is_unsent) {
                continue;
            }
            let outcome = match &said {
                Ok(served) => Outcome::Ok {
                    worker: served.worker.clone(),
                    sum: 1,
                },
                Err(outcome) => outcome.clone(),
            };
            if said.is_err() {
                at = None;
            }
            self.shared.record.add(Op {
                client: self.number,
                session: id.unwrap_or_default(),
                kind: Kind::Open,
                node: self.shared.nodes[node].name.clone(),
                start,
                end: self.shared.record.now(),
                least: 1,
                most: 1,
                outcome,
                served: said.ok(),
            });
            if at.is_none() {
                self.pause(RETRY).await;
            }
        }
    }
}
