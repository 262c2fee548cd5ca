//! Marks a version as stateless in the catalog, so that its calls have no sessions, and stores the affinity header that selects
//! their worker.

use super::command::Reply;
use super::{Catalog, Outcome, valid};
use crate::format::SETTINGS_FORMAT;
use pontoon_proto::id::VersionId;

impl Catalog {
    pub(super) fn set_stateless(
        &mut self,
        index: u64,
        version: VersionId,
        affinity: &str,
        actor: &str,
    ) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "stateless versions need")?;
        if self.version(version).is_none() {
            return Err(Reply::NotFound(format!("there is no version {version}")));
        }
        valid::name("the name of the affinity header", affinity)?;
        if self.affinity(version) == Some(affinity) {
            return Ok(());
        }
        let what = format!("calls of version {version} without sessions, together by {affinity}");
        self.log(index, actor, what);
        self.records.stateless.insert(version, affinity.into());
        Ok(())
    }

    /// Whether a version is stateless, so that its calls have no sessions.
    pub fn stateless(&self, version: VersionId) -> bool {
        self.records.stateless.contains_key(&version)
    }

    /// The request header whose value selects the worker of a stateless call. `None` if the version has sessions.
    pub fn affinity(&self, version: VersionId) -> Option<&str> {
        self.records.stateless.get(&version).map(AsRef::as_ref)
    }
}
