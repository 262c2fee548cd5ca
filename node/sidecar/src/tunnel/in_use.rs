//! Collects the sessions that a node without a quorum has reported to have a client. The other nodes learn of them in the pongs of
//! their control streams (C-RSM-11).

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::RequestId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a report is valid. A node repeats it every second.
const VALID_FOR: Duration = Duration::from_secs(5);

/// The time of the last report for each session.
#[derive(Debug, Default)]
pub(crate) struct InUse(Mutex<BTreeMap<RequestId, Instant>>);

impl InUse {
    pub(crate) fn note(&self, id: RequestId) {
        self.0.lock().insert(id, clock::now());
    }

    /// The sessions with a valid report.
    pub(crate) fn ids(&self) -> Vec<Bytes> {
        let mut reports = self.0.lock();
        reports.retain(|_, at| at.elapsed() < VALID_FOR);
        reports
            .keys()
            .map(|id| Bytes::copy_from_slice(&id.to_bytes()))
            .collect()
    }
}
