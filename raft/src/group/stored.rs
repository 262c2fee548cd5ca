//! Reads a group's state from a data directory offline, without starting a replica.

use super::GroupError;
use super::log::{GroupLog, invalid};
use super::machine::{Applier as _, Published, Typed};
use super::types::{self, Membership, Payload};
use crate::machine::Machine;
use crate::store::Store;
use crate::store::snapshot::Snapshots;
use openraft::entry::RaftEntry as _;
use pontoon_proto::id::GroupId;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// A replica's state with its whole log applied, including uncommitted entries.
pub(crate) struct Stored<M> {
    pub(crate) state: Arc<M>,
    /// The index of the last entry.
    pub(crate) last: u64,
    /// The voters: one set, or two during a change.
    pub(crate) voters: Vec<BTreeSet<u64>>,
}

/// Reads a group's snapshot and log. `empty` is the state before both.
pub(crate) async fn read<M: Machine>(
    store: &Store,
    data_dir: &Path,
    group: GroupId,
    empty: M,
) -> Result<Stored<M>, GroupError> {
    let files = |source| GroupError::Files { group, source };
    let (log, found) = store.log(group).await?;
    let log = GroupLog::new(log, found).map_err(files)?;
    let published = Arc::new(Published::new(&empty));
    let mut machine = Typed::new(empty, published.clone());
    let mut next = 0;
    let mut members = Membership::default();
    let snapshots = Snapshots::open(data_dir, group).map_err(files)?;
    if let Some((meta, snapshot)) = snapshots.current().map_err(files)? {
        let meta = types::read_meta(&meta).map_err(|why| files(invalid(why)))?;
        let (_, state) = snapshot.open().map_err(files)?;
        machine.restore(state).map_err(files)?;
        next = meta.last_log_id.map_or(0, |id| id.index + 1);
        members = meta.last_membership.membership().clone();
    }
    loop {
        let entries = log.read_from(next).await.map_err(files)?;
        if entries.is_empty() {
            break;
        }
        for entry in entries {
            let index = entry.log_id().index;
            next = index + 1;
            match entry.payload {
                Payload::Blank => {}
                Payload::Normal(record) => {
                    let applied = machine.apply(index, &record.0, false, false);
                    applied.map_err(|why| files(invalid(why)))?;
                }
                Payload::Membership(latest) => members = latest,
            }
        }
    }
    let last = next.saturating_sub(1);
    machine.publish(last, false);
    Ok(Stored {
        state: published.state.load_full(),
        last,
        voters: members.get_joint_config().clone(),
    })
}
