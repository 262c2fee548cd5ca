//! Helpers that all commands share: unwrapping responses, printing notes, and the columns of common tables.

use super::client;
use super::exit::CommandError;
use super::nouns::ApiArgs;
use pontoon_proto::LAGGARDS;
use tonic::{Response, Status};

pub(super) use super::exit::not_found;

/// The text for stdout, or why the command failed.
pub(super) type CommandResult = Result<String, CommandError>;

pub(super) const TENANT: &[&str] = &[
    "id",
    "name",
    "suspended",
    "sessions_now",
    "limit.sessions_max",
    "limit.rate",
    "limit.burst",
];

pub(super) const FUNCTION: &[&str] = &[
    "id",
    "tenant_id",
    "name",
    "weights",
    "shared_with",
    "aliases",
];

/// The response's message, or the failure to print. Notes on stderr which nodes have not applied a change yet.
pub(super) fn into_reply<R>(
    api: &ApiArgs,
    answer: Result<Response<R>, Status>,
) -> Result<R, CommandError> {
    let response = answer.map_err(|status| client::failure(api, &status))?;
    if let Some(names) = response.metadata().get(LAGGARDS) {
        let names = names.to_str().unwrap_or_default();
        note(&format!(
            "the change is saved, but these nodes have not applied it yet: {names}"
        ));
    }
    Ok(response.into_inner())
}

/// Prints on stderr that a dry run has changed nothing.
pub(super) fn note_dry_run(dry_run: bool, what: &str) {
    if dry_run {
        note(&format!(
            "dry run: nothing was changed; without --dry-run this would {what}"
        ));
    }
}

/// Prints a note on stderr.
pub(super) fn note(text: &str) {
    pontoon_net::log::print(format_args!("pontoon: {text}"));
}
