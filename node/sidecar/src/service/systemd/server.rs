//! Inspects the running server during an installation: the users who may serve (K-USR-1), and the processes that share its port (K-USR-2).

use super::user::User;
use super::{OF_SIDECAR, Stop, Variables, say, usage};
use crate::Options;
use crate::check::Findings;
use crate::service::parse_check;
use crate::worker::identity::processes;
use crate::worker::shared_port::{self, HIDDEN, HIDDEN_ADVICE};
use crate::worker::target::Target;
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

/// The main port, unless the sidecar runs a command, whose listener doesn't exist yet.
fn running_port(options: &Options) -> Option<Target> {
    ports(options).next().filter(|_| options.command.is_empty())
}

/// The server's user, if the service should run as that. With several processes, the listener can outlive a restart, so the sidecar
/// must see them to detect one. That matters only with sessions, and is not worth running as root.
pub(super) fn user(options: &Options, arguments: &[String], variables: &Variables) -> Option<User> {
    let port = running_port(options)?;
    // The check also starts a server with socket activation. The service's own check reports its failure.
    if !has_sessions(arguments, variables) {
        return None;
    }
    let owners = Some(processes::at_one_address(&port.sockets_by_address()))
        .filter(|owners| owners.len() > 1)?;
    let users = processes::leaves(&owners).into_iter();
    let users = BTreeSet::from_iter(users.filter_map(platform::inspecting_user));
    let uid = users.first().filter(|uid| users.len() == 1 && **uid != 0)?;
    let user = User::find(&uid.to_string())?;
    say(&format!(
        "The sidecar gets the server's user, {}, so that it sees the server's processes, and detects their restart.",
        user.name
    ));
    Some(user)
}

/// Reports it if several processes share the port of a version with sessions. `findings` are those of the service's user.
///
/// # Errors
///
/// If that user can't keep the sessions of a gRPC server in their processes, unless the service `is_installed` already.
pub(super) fn check_processes(
    options: &Options,
    findings: &Findings,
    is_installed: bool,
) -> Result<(), Stop> {
    let Some(port) = running_port(options).filter(|_| !findings.is_stateless) else {
        return Ok(());
    };
    let sockets = port.sockets_by_address();
    // One process may have several listeners too, as Envoy has.
    if findings.hides_grpc_processes
        && processes::listen_separately(&sockets, &processes::at_one_address(&sockets))
    {
        if !is_installed {
            return Err(usage(&format!(
                "nothing was changed: {HIDDEN}; {HIDDEN_ADVICE}"
            )));
        }
        say(&format!("Warning: {HIDDEN}; {HIDDEN_ADVICE}."));
    } else if let Some(line) = shared_port::describe(&port, findings.sharing) {
        say(&format!("Note: {line}."));
    }
    Ok(())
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
    let findings = output.ok().and_then(|output| parse_check(&output).1);
    findings.is_some_and(|findings| !findings.is_stateless)
}
