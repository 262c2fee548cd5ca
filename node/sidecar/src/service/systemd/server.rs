//! Inspects the running server during an installation: the users who may serve (K-USR-1), and the user that the service needs in
//! order to see the server's processes (K-USR-2).

use super::user::{DEFAULT_USER, User};
use super::{OF_SIDECAR, Stop, Variables, say, usage};
use crate::worker::identity::processes;
use crate::worker::target::Target;
use crate::{Options, check};
use pontoon_net::platform;
use std::collections::BTreeSet;
use std::process::Command;

fn ports(options: &Options) -> impl Iterator<Item = Target> {
    let addresses = [&options.worker].into_iter().chain(&options.grpc_worker);
    addresses
        .filter_map(|address| Target::parse(address, options.worker_ca_file.as_deref(), None).ok())
}

/// The ids of the listeners' users and of the user who installs, whose variables are `of_installer`. It is empty if the sidecar runs a
/// command, whose listener doesn't exist yet.
pub(super) fn users(options: &Options, of_installer: &Variables) -> String {
    if !options.command.is_empty() {
        return String::new();
    }
    let mut users = BTreeSet::from_iter(ports(options).flat_map(|port| port.listening_users()));
    let by_sudo = std::env::var("SUDO_UID")
        .ok()
        .and_then(|id| id.parse().ok());
    users.insert(
        by_sudo
            .or_else(|| Some(User::find(of_installer.get("USER")?)?.uid))
            .unwrap_or(0),
    );
    Vec::from_iter(users.iter().map(u32::to_string)).join(",")
}

/// The server's user, if the service must run as that: the version has sessions, and several processes share the worker's port.
///
/// # Errors
///
/// If only root can see those processes, or they share a Unix socket.
pub(super) fn needed_user(
    options: &Options,
    arguments: &[String],
    variables: &Variables,
) -> Result<Option<User>, Stop> {
    let Some(port) = ports(options).next().filter(|_| options.command.is_empty()) else {
        return Ok(None);
    };
    // The check also starts a server with socket activation. The service's own check reports its failure.
    if !has_sessions(arguments, variables) {
        return Ok(None);
    }
    if let Some(path) = options.worker.strip_prefix("unix:")
        && processes::acceptors(&processes::owners(&unix_listeners(path), &[])).len() > 1
    {
        return Err(usage(&format!(
            "nothing was changed. Several processes listen on {port}, and the sidecar can keep each session in one only behind a TCP port: \
             give the server one, or publish a server without state with --stateless"
        )));
    }
    // Docker has a process for each IP version, but only one of them gets a connection.
    let mut by_address = port
        .sockets_by_address()
        .into_iter()
        .map(|sockets| processes::owners(&sockets, &[]));
    let Some(owners) = by_address.find(|owners| owners.len() > 1) else {
        return Ok(None);
    };
    let users = BTreeSet::from_iter(
        processes::acceptors(&owners)
            .into_iter()
            .filter_map(platform::inspecting_user),
    );
    let why = format!(
        "Several processes listen on {port}, and the sidecar must see them to keep each session in one"
    );
    // The installation can't tell these servers from those whose processes share the connections.
    let exception = format!(
        "If only their parent accepts connections, or they only forward calls, add --user {DEFAULT_USER} instead"
    );
    let user = users
        .first()
        .filter(|uid| users.len() == 1 && **uid != 0)
        .and_then(|uid| User::find(&uid.to_string()));
    let user = user.ok_or_else(|| {
        usage(&format!(
            "nothing was changed. {why}, which only root can: add --user root, or publish a server without state with --stateless. {exception}"
        ))
    })?;
    say(&format!(
        "{why}. So it runs as their user, {}. Sessions then end with their process. {exception}.",
        user.name
    ));
    Ok(Some(user))
}

/// The inodes of the listening Unix sockets with this path. See proc_net(5).
fn unix_listeners(path: &str) -> BTreeSet<u64> {
    const LISTENS: &str = "00010000";
    let table = std::fs::read("/proc/net/unix").unwrap_or_default();
    let inode = |line: &str| match Vec::from_iter(line.strip_suffix(path)?.split_whitespace())[..] {
        [_, _, _, LISTENS, _, _, inode] => inode.parse().ok(),
        _ => None,
    };
    String::from_utf8_lossy(&table)
        .lines()
        .filter_map(inode)
        .collect()
}

/// Whether `--check` passes, and finds a version with sessions.
fn has_sessions(arguments: &[String], variables: &Variables) -> bool {
    let variables = variables
        .iter()
        .filter(|(name, _)| OF_SIDECAR.contains(&name.as_str()));
    let output = Command::new(platform::own_executable())
        .args(["sidecar", "--check", "--any-node"])
        .args(arguments)
        .env_clear()
        .envs(variables)
        .output();
    output.is_ok_and(|output| {
        output.status.success()
            && !String::from_utf8_lossy(&output.stdout).contains(check::STATELESS)
    })
}
