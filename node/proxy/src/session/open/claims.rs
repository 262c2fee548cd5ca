//! The records that an open asks for besides its session: who may use the session, and by what other calls find it.

use crate::admission::{CallRequest, Reach};
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::command::{Command, NameClaim};
use pontoon_raft::machine::ACCESS_FORMAT;
use std::sync::Arc;

/// Wraps the `Open` of session `id` in the commands that record them.
pub(super) fn wrap(
    mut open: Command,
    id: RequestId,
    version: VersionId,
    request: &CallRequest,
    catalog: &Catalog,
) -> Command {
    let (owner, private) = (request.owner, request.private && catalog.private(version));
    if request.shared.is_some() {
        let versions = request.versions.iter().map(|one| one.id).collect();
        open = Command::Share {
            open: Box::new(open),
            versions,
        };
    }
    if private {
        open = Command::Own {
            open: Box::new(open),
            id,
            owner,
        };
    }
    if request.reach != Reach::Tenant {
        open = Command::OpenedBy {
            open: Box::new(open),
            id,
            subject: owner,
        };
    }
    if catalog.packs(version) {
        open = Command::Pack {
            open: Box::new(open),
        };
    }
    if catalog.format() >= ACCESS_FORMAT {
        open = Command::WithCredential {
            open: Box::new(open),
            id,
            credential: request.credential.clone(),
        };
    }
    if let Some(name) = &request.name {
        // If the lock has left this region since the attempt began, the directory has retired it, and rejects epoch 0.
        let lock = catalog
            .name_region(request.function)
            .filter(|lock| Some(lock.region) == id.region());
        let claim = NameClaim {
            name: Arc::clone(name),
            caller: owner,
            private,
            epoch: lock.map_or(0, |lock| lock.epoch),
        };
        open = Command::Named {
            open: Box::new(open),
            id,
            claim,
        };
    }
    open
}
