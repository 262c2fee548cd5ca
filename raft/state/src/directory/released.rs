//! Reads the command that opens a session in its form of entry formats 6 and 7, which wraps `Open` in one command for each option.
//! Older logs contain that form.

use super::command::{Command, Open, OpenOptions, Wrapper};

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
