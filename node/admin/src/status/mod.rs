//! The rules behind `pontoon status`, `cluster health` and the console.
//!
//! [`facts`] takes a snapshot of the running node. All rules are pure functions of it:
//!
//! * [`functions`] counts workers and calls, [`rows`] groups them by model, and [`state`] classifies a row. [`services`] lists the rows.
//! * [`calls`], [`lost_machines`], [`unserved`], [`keys`], [`trusts`], [`upgrade`], [`settings`] and [`probes`] produce the cluster's
//!   warnings and notes.
//! * [`node`] and [`rejected_sidecars`](mod@rejected_sidecars) produce those that only one node can know, and that it sends in its pings.

mod calls;
mod facts;
mod functions;
mod keys;
mod lost_machines;
mod node;
mod probes;
mod rejected_sidecars;
mod rows;
mod saves;
mod services;
mod settings;
mod state;
#[cfg(test)]
mod tests;
pub(crate) mod trusts;
mod unserved;
pub(crate) mod upgrade;

pub(crate) use facts::Facts;
pub use facts::{CallFacts, rejected_sidecars};
pub use functions::FunctionStatus;
pub use node::{OwnCertificate, OwnFacts, PeerPath};
pub(crate) use rows::Rows;
pub(crate) use state::State;

use pontoon_proto::admin as pb;
use std::collections::BTreeSet;

impl Facts {
    /// The cluster's warnings and notes.
    pub(super) fn warnings_and_notes(&self) -> (Vec<pb::Warning>, Vec<pb::Warning>) {
        let local = &self.calls.catalog;
        let statuses = self.calls.function_statuses();
        let functions = unserved::offered_functions(local).chain(statuses.keys().copied());
        let rows = self
            .calls
            .rows(BTreeSet::from_iter(functions).into_iter(), &statuses);
        let [recent_losses, older_losses] = self.lost_machines();
        let warnings = recent_losses
            .into_iter()
            .chain(self.calls.warnings(&rows))
            .chain(self.setting_warnings());
        let notes = unserved::notes(local, &rows)
            .into_iter()
            .chain(older_losses)
            .chain(self.key_notes())
            .chain(self.upgrade_note());
        (warnings.collect(), notes.collect())
    }
}
