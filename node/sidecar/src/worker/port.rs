//! Keeps a sidecar that runs its worker from serving another server that has the worker's port (K-END-3).

use super::first_start;
use super::identity::Platform;
use super::identity::processes::has_socket;
use super::target::Target;
use crate::Stop;
use crate::options::Settings;
use pontoon_net::log::RepeatFilter;
use pontoon_net::{clock, platform};
use std::time::Duration;
use tokio::time::sleep;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Waits until the worker's command may start.
///
/// # Errors
///
/// After `--worker-wait`.
pub(crate) async fn wait_until_free(settings: &Settings) -> Result<(), Stop> {
    let started = clock::now();
    let log = RepeatFilter::every(LOG_INTERVAL);
    while let Some(text) = of_another_server(settings).await {
        if settings
            .worker_wait
            .is_some_and(|most| started.elapsed() >= most)
        {
            return Err(Stop { code: 69, text });
        }
        if log.is_new("port", &text) {
            first_start::report_taken_port(&text);
            tracing::warn!("{text}; waiting");
        }
        sleep(CHECK_INTERVAL).await;
    }
    for address in ports(settings).filter(|port| !port.listening_users().is_empty()) {
        tracing::warn!(%address, "a server already listens there before the worker's command starts, and will get its calls");
    }
    Ok(())
}

/// The error if the command must not start. Only Linux reports the user of a listener, so elsewhere the ports must be free.
async fn of_another_server(settings: &Settings) -> Option<String> {
    if Platform::current() != Platform::Linux {
        for port in Vec::from_iter(ports(settings)) {
            if port.connect(CHECK_INTERVAL).await.is_ok() {
                return Some(taken(port, "another server"));
            }
        }
    }
    ports(settings)
        .find_map(of_another_user)
        .or_else(|| of_another_sidecar(settings))
}

/// The error if one of the worker's ports belongs to the worker of another sidecar.
pub(crate) fn of_another_sidecar(settings: &Settings) -> Option<String> {
    ports(settings).find_map(|port| {
        let sockets = port.sockets()?;
        let has_port = |pid| {
            family(pid)
                .into_iter()
                .any(|member| has_socket(member, &sockets))
        };
        if has_port(std::process::id()) {
            return None;
        }
        // Another user's sockets are not visible, so any sidecar of that user counts.
        let user = other_user(port);
        platform::pids()
            .filter(|pid| platform::command_line(*pid).starts_with(b"pontoon\0supervise\0"))
            .any(|pid| has_port(pid) || user.is_some() && platform::process_user(pid) == user)
            .then(|| taken(port, "the worker of another sidecar"))
    })
}

/// Describes the listener of the worker's main port, if that is rejected for its user (K-USR-1).
pub(crate) fn foreign_listener(settings: &Settings) -> Option<String> {
    let user = settings.worker.users.rejected()?;
    Some(format!(
        "the server at {} belongs to user {user}",
        settings.worker
    ))
}

fn of_another_user(port: &Target) -> Option<String> {
    other_user(port).map(|user| taken(port, &format!("a server of user {user}")))
}

/// The user of a port's listener. One of root or of this user may be a container that has outlived its sidecar.
fn other_user(port: &Target) -> Option<u32> {
    let own = platform::own_user()?;
    port.listening_users()
        .into_iter()
        .find(|user| ![0, own].contains(user))
}

fn taken(port: &Target, by: &str) -> String {
    format!(
        "the port {port} is taken by {by}: stop that, or give the command and --worker another port"
    )
}

/// The ports that the worker's command must open; none without a command.
fn ports(settings: &Settings) -> impl Iterator<Item = &Target> {
    let ports = [&settings.worker].into_iter().chain(&settings.grpc_worker);
    ports.filter(|_| !settings.command.is_empty())
}

/// A process and its descendants.
fn family(pid: u32) -> Vec<u32> {
    let mut family = vec![pid];
    let mut next = 0;
    while let Some(&member) = family.get(next) {
        family.extend(platform::children(member));
        next += 1;
    }
    family
}
