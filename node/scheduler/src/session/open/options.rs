//! Builds the `OpenOptions` with which a new session is proposed to its directory: its owner, name, sharing and signing key.

use crate::admission::CallRequest;
use pontoon_auth::SessionScope;
use pontoon_net::random;
use pontoon_proto::id::{RegionId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::command::{EnvelopeKey, NameClaim, OpenOptions};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The options for a session of `version` in `region`.
pub(super) fn of(
    request: &CallRequest,
    region: RegionId,
    version: VersionId,
    catalog: &Catalog,
) -> OpenOptions {
    let owner = request.owner;
    let version = catalog.version(version);
    let private = request.private && version.is_some_and(|one| one.private);
    let has_session_header = version
        .and_then(|one| one.interface.as_ref())
        .is_some_and(|interface| interface.session_header.is_some());
    let is_signed = private && has_session_header;
    let claim = |name| {
        // If the lock has left this region since the attempt began, the directory has retired it, and rejects epoch 0.
        let lock = catalog
            .name_region(request.function)
            .filter(|lock| lock.region == region);
        NameClaim {
            name: Arc::clone(name),
            caller: owner,
            private: private && version.is_some_and(|one| !one.shared_names),
            epoch: lock.map_or(0, |lock| lock.epoch),
        }
    };
    OpenOptions {
        pack: version.is_some_and(|one| one.packs),
        avoid: BTreeSet::new(),
        user: None,
        share: request
            .shared
            .map(|_| request.versions.iter().map(|one| one.id).collect()),
        name: request.name.as_ref().map(claim),
        owner: private.then_some(owner),
        opened_by: matches!(
            request.reach,
            SessionScope::Subject | SessionScope::Granted(_)
        )
        .then_some(owner),
        credential: Some(request.credential.clone()),
        envelope_key: is_signed.then(|| EnvelopeKey(random::bytes())),
    }
}
