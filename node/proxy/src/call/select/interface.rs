//! Looks up the interface settings (API, session header, session key) of the versions that a call may run on.

use pontoon_proto::id::VersionId;
use pontoon_raft::catalog::command::{Api, Interface, Version};
use std::sync::Arc;

/// The interfaces by version. Empty and unallocated if no version has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interfaces(Option<Arc<Known>>);

#[derive(Debug)]
struct Known {
    by_version: Vec<(VersionId, Arc<Interface>)>,
    /// Every version has one.
    is_complete: bool,
}

impl Interfaces {
    pub(crate) fn of(versions: &[Arc<Version>]) -> Self {
        let known = versions
            .iter()
            .filter_map(|version| Some((version.id, version.interface.clone()?)));
        let by_version: Vec<_> = known.collect();
        let is_complete = by_version.len() == versions.len();
        Self((!by_version.is_empty()).then(|| {
            Arc::new(Known {
                by_version,
                is_complete,
            })
        }))
    }

    pub(crate) fn any_openai(&self) -> bool {
        self.iter().any(is_openai)
    }

    pub(crate) fn is_openai(&self, version: VersionId) -> bool {
        self.get(version).is_some_and(is_openai)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Interface> {
        self.0
            .iter()
            .flat_map(|known| &known.by_version)
            .map(|(_, interface)| &**interface)
    }

    /// Whether every version has an interface that matches.
    pub(crate) fn all(&self, matches: impl FnMut(&Interface) -> bool) -> bool {
        self.0.as_ref().is_some_and(|known| known.is_complete) && self.iter().all(matches)
    }

    pub(crate) fn get(&self, version: VersionId) -> Option<&Interface> {
        let found = self
            .0
            .as_ref()?
            .by_version
            .iter()
            .find(|(id, _)| *id == version);
        found.map(|(_, interface)| &**interface)
    }

    /// The header in which a version's workers issue their own session ids.
    pub(crate) fn session_header(&self, version: VersionId) -> Option<&str> {
        self.get(version)?.session_header.as_deref()
    }
}

pub(crate) fn is_openai(interface: &Interface) -> bool {
    interface.api == Some(Api::Openai)
}
