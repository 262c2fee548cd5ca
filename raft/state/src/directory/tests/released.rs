//! Writes the command that opens a session as the releases of each format did.

use crate::directory::command::{Command, Open, OpenOptions, Wrapper};
use crate::format::ISOLATION_FORMAT;

impl Command {
    /// The command for an open, in the form that a cluster of this format can read.
    pub(super) fn open(open: Open, options: OpenOptions, format: u16) -> Self {
        if format < ISOLATION_FORMAT {
            return wrap(open, options);
        }
        Self::OpenWith(Box::new((open, options)))
    }
}

/// Wraps an open in the order in which releases do. They apply the wrappers from the outside in.
fn wrap(open: Open, options: OpenOptions) -> Command {
    fn with<T>(open: Command, variant: fn(Wrapper<T>) -> Command, option: Option<T>) -> Command {
        match option {
            Some(option) => variant(Wrapper(Box::new(open), option)),
            None => open,
        }
    }
    let id = open.id;
    let open = with(Command::Open(open), Command::Share, options.share);
    let open = with(open, Command::Own, Some(id).zip(options.owner));
    let open = with(open, Command::OpenedBy, Some(id).zip(options.opened_by));
    let open = with(open, Command::Pack, options.pack.then_some(()));
    let open = with(
        open,
        Command::WithCredential,
        Some(id).zip(options.credential),
    );
    let open = with(open, Command::Named, Some(id).zip(options.name));
    let avoid = Some(options.avoid).filter(|workers| !workers.is_empty());
    with(open, Command::Avoid, avoid)
}
