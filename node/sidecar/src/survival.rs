//! Decides whether sessions survive a restart of the sidecar (K-ATT-3c), for `--check`, the installer and the stop itself.

use crate::incarnation::process_record;
use crate::options::Settings;
use crate::worker::identity::Identity;

/// The reason why they don't.
pub(crate) fn obstacle(settings: &Settings, identity: &Identity) -> Option<&'static str> {
    let is_recordable =
        !identity.layout().needs_record() || process_record::file(settings).is_some();
    if settings.saves.is_some() {
        Some("--save moves them to other workers")
    } else if !settings.sends_fingerprint {
        Some("the worker stops with the sidecar that runs it")
    } else if settings.on_end.is_some() {
        Some("--on-end must report each end, which no sidecar could do after a final stop")
    } else if identity.fingerprint().is_none() || !is_recordable {
        Some("the next sidecar could not identify the worker's process")
    } else if settings.is_in_pod && identity.owners().len() != 1 {
        // A sidecar that sees its worker's only process may share a container with it, and be restarted there.
        Some("the worker stops with the sidecar's pod")
    } else {
        None
    }
}
