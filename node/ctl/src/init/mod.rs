//! `pontoon init`: sets up a cluster, restores one, or adds nodes to one; and `pontoon backup`. Windows has only `backup`.
//!
//! `options` validates the flags, which select one of four tasks:
//!
//! * `bootstrap` creates or restores a cluster, unless it finds `obstacles`. `public` has the parts of `--acme`.
//! * `join` prepares further nodes, as directories or as a `block`. `source` reads an existing node's configuration directory, which
//!   `backup` saves, and `inherit` decides what a new node gets from it.
//! * `from_block` installs a block, after `check_join` has asked the cluster.
//! * `grow` changes the addresses or the function domain of an existing node.
//!
//! `node_files` writes a new directory: `config` builds its configuration with the addresses of this `machine`, `layout` formats that, and
//! `files` creates files without overwriting any. `process` starts a node, `unit` installs its service, and `next_steps` says what is left.

mod backup;
#[cfg(unix)]
mod block;
#[cfg(unix)]
mod bootstrap;
#[cfg(unix)]
mod check_join;
#[cfg(unix)]
mod config;
#[cfg(unix)]
mod files;
#[cfg(unix)]
mod from_block;
#[cfg(unix)]
mod grow;
#[cfg(unix)]
mod inherit;
#[cfg(unix)]
mod join;
#[cfg(unix)]
mod layout;
#[cfg(unix)]
mod machine;
mod named_file;
#[cfg(unix)]
mod next_steps;
#[cfg(unix)]
mod node_files;
#[cfg(unix)]
mod obstacles;
#[cfg(unix)]
mod options;
#[cfg(unix)]
mod process;
#[cfg(unix)]
mod public;
mod source;
#[cfg(unix)]
mod unit;

pub(crate) use backup::run as backup;
#[cfg(unix)]
pub use options::Options;

use super::exit::{Code, CommandError};
#[cfg(unix)]
use super::reply::CommandResult;

/// Runs the command, and returns the text to print.
///
/// # Errors
///
/// If any step fails. The files that it has written are then removed, unless only `--start` has failed.
#[cfg(unix)]
pub async fn run(options: Options) -> CommandResult {
    // Ctrl-C must end the wait for a pasted block, so the handlers come later.
    let block = options.from.as_deref().map(block::read).transpose()?;
    // Dropping the future stops the first run, and removes the files.
    tokio::select! {
        // First, so that the handlers are installed before any file is written.
        biased;
        Ok(()) = pontoon_net::shutdown::requested(false) => Err(CommandError::new(Code::Other, "interrupted")),
        result = set_up(&options, block) => result,
    }
}

#[cfg(unix)]
async fn set_up(options: &Options, block: Option<block::Files>) -> CommandResult {
    // The parser waives this requirement if --start is given.
    if !options.join && (options.print || options.name.is_some()) {
        return Err(usage("--print and --name need --join".to_owned()));
    }
    let directory = options.directory()?;
    if let Some(block) = block {
        return from_block::run(options, &directory, block).await;
    }
    if options.changes_node() {
        return grow::run(options, &directory).await;
    }
    match &options.restore {
        Some(backup) => bootstrap::restored(options, &directory, backup).await,
        None if options.join => join::run(options, &directory).await,
        None => bootstrap::new(options, &directory).await,
    }
}

fn usage(text: String) -> CommandError {
    CommandError::new(Code::Usage, text)
}
