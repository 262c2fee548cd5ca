//! Words this node's notes about the sidecars that it has rejected (O-WRN-10b).

use pontoon_findings::Kind;
use pontoon_health::RejectedFor;
use pontoon_health::floor::{MIN_SIDECAR, UPGRADE_SIDECAR};
use pontoon_proto::connect::FOREIGN_LISTENER_ADVICE;
use pontoon_proto::peer;

const NEW_TOKEN: &str = "start it with a new token from `pontoon worker token FUNCTION`";

pub(super) fn note(host: String, reason: &RejectedFor) -> peer::Warning {
    let (kind, cause, cure) = match reason {
        RejectedFor::ExpiredKey(key) => (
            Kind::Expiry,
            format!("was rejected, because its key {key} has expired"),
            NEW_TOKEN,
        ),
        RejectedFor::OldBuild(build) => (
            Kind::Attachment,
            format!("was rejected, because its version {build} is older than {MIN_SIDECAR}"),
            UPGRADE_SIDECAR,
        ),
        RejectedFor::ForeignListener(listener) => (
            Kind::Attachment,
            format!("serves no calls, because {listener}, who may not serve"),
            FOREIGN_LISTENER_ADVICE,
        ),
    };
    let machine = if host.is_empty() {
        "an unknown host"
    } else {
        &host
    };
    peer::Warning {
        what: format!("a sidecar on {machine} {cause}"),
        cure: cure.to_owned(),
        kind: kind.into(),
        subject: host,
        is_problem: false,
    }
}
