//! The commands of formats up to 13 that wrap an open or an attach in one command for each option. They are flattened when they
//! are applied, and are written until the format has risen.

use super::Attach;
use super::command::{Command, Open, OpenOptions, RankedOpen, Ranking, Wrapper};
use crate::record::{Record as _, Whole};
use std::sync::Arc;

/// The open in a command of any format; `None` if it has none.
pub(super) fn unwrap(mut command: Command) -> Option<(Open, OpenOptions)> {
    let mut options = OpenOptions::default();
    loop {
        let open;
        match command {
            Command::OpenWith(both) => return Some(*both),
            Command::Open(open) => return Some((open, options)),
            Command::Share(Wrapper(inner, versions)) => {
                (open, options.share) = (inner, Some(versions))
            }
            Command::Own(Wrapper(inner, (_, owner))) => {
                (open, options.owner) = (inner, Some(owner))
            }
            Command::OpenedBy(Wrapper(inner, (_, subject))) => {
                (open, options.opened_by) = (inner, Some(subject))
            }
            Command::Pack(Wrapper(inner, ())) => (open, options.pack) = (inner, true),
            Command::WithCredential(Wrapper(inner, (_, credential))) => {
                (open, options.credential) = (inner, Some(credential))
            }
            Command::Named(Wrapper(inner, (_, claim))) => {
                (open, options.name) = (inner, Some(claim))
            }
            Command::Avoid(Wrapper(inner, workers)) => (open, options.avoid) = (inner, workers),
            _ => return None,
        }
        command = *open;
    }
}

impl RankedOpen {
    /// The command for this open. `is_flat` is true from format 14 on.
    pub fn into_command(self, is_flat: bool) -> Command {
        if self.ranking == Ranking::default() && !self.keeps_named && !is_flat {
            Command::OpenWith(Box::new((self.open, self.options)))
        } else if is_flat {
            Command::OpenWhole(Box::new(Whole(self)))
        } else if self.keeps_named {
            Command::OpenKeepingNamed(Box::new(self.head()))
        } else {
            Command::OpenRanked(Box::new(self))
        }
    }
}

impl Attach {
    /// The attach in a command of any format; `None` if it has none.
    pub(super) fn unwrap(command: Command) -> Option<Self> {
        Some(match command {
            Command::Attach(attach) => attach.0,
            Command::AttachWorker {
                worker,
                name,
                function,
                version,
                slots,
                at,
                stream,
            } => Self::of((worker, name, function, version, slots, at, stream)),
            Command::Admit {
                attach,
                key,
                key_valid,
                serving,
                sidecar,
            } => Self {
                key: Some(key),
                is_key_invalid: !key_valid,
                is_unhealthy: !serving,
                sidecar: Some(sidecar),
                ..Self::unwrap(*attach)?
            },
            Command::AdmitFrom {
                admit,
                host,
                exclusive,
            } => Self {
                host: Some(host.into()),
                exclusive,
                ..Self::unwrap(*admit)?
            },
            Command::AdmitSpare { admit, after_ms } => Self {
                spare_after_ms: Some(after_ms),
                ..Self::unwrap(*admit)?
            },
            Command::AdmitWithTerms { admit, terms, .. } => Self {
                terms: Some(terms),
                ..Self::unwrap(*admit)?
            },
            Command::AdmitLimited {
                admit, per_user, ..
            } => Self {
                per_user: Some(per_user),
                ..Self::unwrap(*admit)?
            },
            _ => return None,
        })
    }

    /// The command for this attach. `is_flat` is true from format 14 on.
    pub fn into_command(self, is_flat: bool) -> Command {
        if is_flat {
            return Command::Attach(Box::new(Whole(self)));
        }
        let Self {
            worker,
            name,
            function,
            version,
            slots,
            at,
            stream,
            exclusive,
            ..
        } = self;
        let mut command = Command::AttachWorker {
            worker,
            name,
            function,
            version,
            slots,
            at,
            stream,
        };
        if let Some((key, sidecar)) = self.key.zip(self.sidecar) {
            let [key_valid, serving] = [!self.is_key_invalid, !self.is_unhealthy];
            command = Command::Admit {
                attach: command.into(),
                key,
                key_valid,
                serving,
                sidecar,
            };
        }
        if let Some(host) = self.host.map(Arc::unwrap_or_clone) {
            command = Command::AdmitFrom {
                admit: command.into(),
                host,
                exclusive,
            };
        }
        if let Some(after_ms) = self.spare_after_ms {
            command = Command::AdmitSpare {
                admit: command.into(),
                after_ms,
            };
        }
        if let Some(terms) = self.terms {
            command = Command::AdmitWithTerms {
                admit: command.into(),
                worker,
                terms,
            };
        }
        if let Some(per_user) = self.per_user {
            command = Command::AdmitLimited {
                admit: command.into(),
                worker,
                per_user,
            };
        }
        command
    }
}
