//! Decides whose server may be the worker, so that another user who takes its port gets no call or key (K-USR-1).

use parking_lot::Mutex;
use pontoon_net::platform;
use pontoon_net::socket::{TcpStream, UnixStream};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use tokio_util::either::Either;

/// The variable in which an installation records the ids of the users who may serve, separated by commas.
pub(crate) const VARIABLE: &str = "PONTOON_SERVER_USERS";

/// The users who may listen on one port of the worker.
#[derive(Debug, Default)]
pub(crate) struct ServerUsers(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// `None` without a record, until the first listener has been seen.
    allowed: Option<BTreeSet<u32>>,
    /// The user of the present listener if that is rejected, and its TCP address.
    rejected: Option<(u32, Option<SocketAddr>)>,
}

impl ServerUsers {
    /// The users that the installation has recorded, if there is a record.
    pub(crate) fn recorded() -> Self {
        let record = std::env::var(VARIABLE).ok().filter(|ids| !ids.is_empty());
        let allowed = record.map(|ids| {
            ids.split(',')
                .filter_map(|id| id.trim().parse().ok())
                .collect()
        });
        Self(Mutex::new(State {
            allowed,
            rejected: None,
        }))
    }

    /// Fails while the listener that was rejected last is still there, so that it sees no further connection.
    pub(super) fn check_again(&self) -> io::Result<()> {
        let mut state = self.0.lock();
        state
            .rejected
            .take_if(|(user, address)| address.and_then(platform::listener_user) != Some(*user));
        state.result()
    }

    /// Fails if a new connection leads to a server of another user. Only Linux shows that user.
    pub(super) fn check(&self, connection: &Either<TcpStream, UnixStream>) -> io::Result<()> {
        if platform::is_portable() || pontoon_net::host::is_simulated() {
            return Ok(());
        }
        let (user, address) = match connection {
            Either::Left(stream) => (local_server_user(stream), stream.peer_addr().ok()),
            Either::Right(stream) => (platform::unix_peer_user(stream), None),
        };
        let mut state = self.0.lock();
        state.rejected = user
            .filter(|user| !state.admit(*user))
            .map(|user| (user, address));
        state.result()
    }

    /// The user whose listener is being rejected.
    pub(crate) fn rejected(&self) -> Option<u32> {
        self.0.lock().rejected.map(|(user, _)| user)
    }
}

impl State {
    fn admit(&mut self, user: u32) -> bool {
        let allowed = self.allowed.get_or_insert_with(|| [user].into());
        allowed.contains(&user) || !is_ordinary(user) || platform::own_user() == Some(user)
    }

    /// A rejected listener counts as a closed port.
    fn result(&self) -> io::Result<()> {
        self.rejected.map_or(Ok(()), |(user, _)| {
            Err(io::Error::new(
                io::ErrorKind::ConnectionRefused,
                format!("the port belongs to user {user}"),
            ))
        })
    }
}

fn local_server_user(stream: &TcpStream) -> Option<u32> {
    let ours = stream.local_addr().ok()?;
    let theirs = stream.peer_addr().ok()?;
    if !stream.is_to_loopback() && ours.ip() != theirs.ip() {
        return None;
    }
    // A server may close its listener after it has accepted.
    platform::listener_user(theirs).or_else(|| platform::peer_user(ours, theirs))
}

/// Whether a user is a person, and neither a system user, one of systemd's dynamic users, nor `nobody`.
fn is_ordinary(user: u32) -> bool {
    !matches!(user, 0..1_000 | 61_184..=65_519 | 65_534)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_usr_1_other_ordinary_users_are_rejected() {
        let others = [5_002, 60_000, 100_999];
        for allowed in [None, Some([5_001].into())] {
            let mut state = State {
                allowed,
                rejected: None,
            };
            assert!(
                [5_001, 0, 999, 61_184, 65_519, 65_534]
                    .into_iter()
                    .all(|user| state.admit(user))
            );
            assert!(!others.into_iter().any(|user| state.admit(user)));
        }
        let mut recorded = State {
            allowed: Some([5_001].into()),
            rejected: None,
        };
        assert!(
            !recorded.admit(5_002),
            "a record replaces the first listener"
        );
    }
}
