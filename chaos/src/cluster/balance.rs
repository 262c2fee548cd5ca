//! Counts the workers, used slots and sessions that are left after a run, and lists and ends sessions through the admin API.

use super::admin::timed;
use super::world::World;
use crate::error::Error;
use pontoon_proto::admin as pb;

/// Slots and sessions of all regions, in the replicas of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Balance {
    /// Number of workers that are ready.
    pub ready: usize,
    /// Number of slots in use, without those that a waiting call could take.
    pub slots: u32,
    /// Number of sessions with a worker and a client.
    pub bound: usize,
    /// Number of sessions with a worker and no client.
    pub held: usize,
    /// Number of sessions that wait for a worker.
    pub queued: usize,
    /// Up to three of these sessions, for error messages.
    pub examples: Vec<String>,
}

impl World {
    /// Counts slots and sessions in the replicas of one node.
    pub async fn balance(&self, node: usize) -> Result<Balance, Error> {
        let mut balance = Balance::default();
        for worker in self.list_workers(node).await? {
            balance.ready += usize::from(worker.state == "ready");
            balance.slots += worker.slots_used;
        }
        for session in self.list_sessions(node).await? {
            let id = &session.request_id;
            let state = &session.state;
            if balance.examples.len() < 3 {
                let at = session.entered_at.join(", ");
                balance
                    .examples
                    .push(format!("{id} ({state}, entered at [{at}])"));
            }
            match state.as_str() {
                "queued" => balance.queued += 1,
                "held" => balance.held += 1,
                _ => balance.bound += 1,
            }
        }
        Ok(balance)
    }

    /// Ends all sessions, as an operator.
    pub async fn end_sessions(&self) -> Result<(), Error> {
        for session in self.list_sessions(0).await? {
            let request = timed(pb::EndSessionRequest {
                request_id: session.request_id,
                ..Default::default()
            });
            // It may have just expired. One that remains fails the next count.
            let _or_ended = self.admin(0).end_session(request).await;
        }
        Ok(())
    }

    async fn list_sessions(&self, node: usize) -> Result<Vec<pb::Session>, Error> {
        let mut sessions = Vec::new();
        for region in &self.regions {
            let request = timed(pb::ListSessionsRequest {
                region: region.clone(),
                limit: 100_000,
                ..Default::default()
            });
            let list = self.admin(node).list_sessions(request).await?;
            sessions.extend(list.into_inner().sessions);
        }
        Ok(sessions)
    }
}
