//! A worker's attach as one value, and its conversion to the nested commands that the log stores.

use super::command::{Command, SidecarHost, SidecarInfo, Terms};
use pontoon_proto::id::{FunctionId, KeyId, NodeBoot, VersionId, WorkerId};

/// Everything that a node reports when a sidecar has opened a control stream.
#[derive(Clone, Debug)]
pub struct Attach {
    /// The worker.
    pub worker: WorkerId,
    /// Its name, for display.
    pub name: String,
    /// Its function.
    pub function: FunctionId,
    /// Its version.
    pub version: VersionId,
    /// The number of its slots.
    pub slots: u32,
    /// The node that has the control stream.
    pub at: NodeBoot,
    /// The stream's number at that node.
    pub stream: u64,
    /// The stream's key.
    pub key: KeyId,
    /// False if that key is revoked or expired.
    pub key_valid: bool,
    /// Whether the worker has passed its health check.
    pub serving: bool,
    /// The sidecar's process.
    pub sidecar: SidecarInfo,
    /// The sidecar's machine.
    pub host: SidecarHost,
    /// The delay of a spare worker, in milliseconds.
    pub spare_after_ms: Option<u64>,
    /// The terms of its sessions; `None` for a stateless worker.
    pub terms: Option<Terms>,
    /// The per-user limit for its sessions. It must be `None` below format 13.
    pub per_user: Option<u32>,
}

/// Each stored format that has added fields wraps the previous command.
impl From<Attach> for Command {
    fn from(attach: Attach) -> Self {
        let worker = attach.worker;
        let mut command = Command::AttachWorker {
            worker,
            name: attach.name,
            function: attach.function,
            version: attach.version,
            slots: attach.slots,
            at: attach.at,
            stream: attach.stream,
        };
        command = Command::Admit {
            attach: Box::new(command),
            key: attach.key,
            key_valid: attach.key_valid,
            serving: attach.serving,
            sidecar: attach.sidecar,
        };
        command = Command::AdmitFrom {
            admit: Box::new(command),
            host: attach.host,
            exclusive: attach.terms.is_some(),
        };
        if let Some(after_ms) = attach.spare_after_ms {
            command = Command::AdmitSpare {
                admit: Box::new(command),
                after_ms,
            };
        }
        if let Some(terms) = attach.terms {
            command = Command::AdmitWithTerms {
                admit: Box::new(command),
                worker,
                terms,
            };
            if let Some(per_user) = attach.per_user {
                command = Command::AdmitLimited {
                    admit: Box::new(command),
                    worker,
                    per_user,
                };
            }
        }
        command
    }
}
