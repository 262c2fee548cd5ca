//! The catalog command that changes the slots and timeouts of an existing version.

use super::entities::{Version, VersionPolicy};
use super::reply::Reply;
use super::{Catalog, Outcome, valid};
use crate::format::ACCESS_FORMAT;
use pontoon_proto::id::VersionId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// New values for the fields of a [`VersionPolicy`] with the same names. `None` keeps a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "as in VersionPolicy")]
pub struct PolicyChange {
    pub slots: Option<u32>,
    pub window_ms: Option<u64>,
    /// If `None`, it rises with `window_ms`.
    pub window_max_ms: Option<u64>,
    pub idle_ms: Option<u64>,
    pub wait_ms: Option<u64>,
}

impl PolicyChange {
    fn applied_to(self, policy: &VersionPolicy) -> VersionPolicy {
        let window_ms = self.window_ms.unwrap_or(policy.window_ms);
        VersionPolicy {
            slots: self.slots.unwrap_or(policy.slots),
            window_ms,
            window_max_ms: self
                .window_max_ms
                .unwrap_or(policy.window_max_ms.max(window_ms)),
            idle_ms: self.idle_ms.unwrap_or(policy.idle_ms),
            wait_ms: self.wait_ms.unwrap_or(policy.wait_ms),
            ..policy.clone()
        }
    }
}

impl Catalog {
    pub(super) fn change_policy(
        &mut self,
        index: u64,
        id: VersionId,
        change: PolicyChange,
        actor: &str,
    ) -> Outcome {
        self.in_format(ACCESS_FORMAT, "changing a version needs")?;
        let Some(known) = self.version(id) else {
            return Err(Reply::NotFound(format!("there is no version {id}")));
        };
        let policy = change.applied_to(&known.policy);
        if policy == known.policy {
            return Ok(());
        }
        valid::policy(&policy)?;
        let fields = |policy: &VersionPolicy| {
            [
                ("slots", u64::from(policy.slots)),
                ("window_ms", policy.window_ms),
                ("window_max_ms", policy.window_max_ms),
                ("idle_ms", policy.idle_ms),
                ("wait_ms", policy.wait_ms),
            ]
        };
        let changed = fields(&known.policy)
            .into_iter()
            .zip(fields(&policy))
            .filter(|(before, after)| before != after);
        let changed: Vec<String> = changed
            .map(|((name, before), (_, after))| format!("{name} from {before} to {after}"))
            .collect();
        let version = Version {
            policy,
            ..Version::clone(known)
        };
        self.log(
            index,
            actor,
            format!("change version {id}: {}", changed.join(", ")),
        );
        self.records.versions.insert(id, Arc::new(version));
        Ok(())
    }
}
