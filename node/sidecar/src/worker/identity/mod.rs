//! Identifies the worker, so that no session continues on a restarted one that has lost its state (C-RSM-7).
//!
//! An [`Identity`] is what this machine can see of the worker, and [`Identity::judge`] compares each observation with it. The
//! observations come from the health check, from each new tunnel, and from these modules:
//!
//! | module | observes |
//! | --- | --- |
//! | [`listener`] | the sockets that listen on the worker's port |
//! | [`processes`], [`owners`](super::owners) | the processes behind those sockets, and their exits |
//! | [`reuse_port`](super::reuse_port) | the process that has accepted a connection, if the port has several listeners |
//! | [`remote`](super::remote) | the port of a worker without visible sockets |

pub(crate) mod listener;
pub(crate) mod processes;

use pontoon_proto::key;
use std::collections::BTreeSet;

/// The ids of a port's listening sockets; see [`listener`].
pub(crate) type Sockets = BTreeSet<u64>;

/// The operating systems, as far as they show a worker differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Platform {
    /// It quickly lists the inode and the user of every listener, and shows the sockets of the same user's processes.
    Linux,
    /// It slowly lists the process ids of the same user's listeners.
    MacOs,
    /// As macOS, but for all users. A listener refuses connections while its backlog is full.
    Windows,
}

impl Platform {
    pub(crate) fn current() -> Self {
        if !pontoon_net::platform::is_portable() {
            Self::Linux
        } else if cfg!(windows) {
            Self::Windows
        } else {
            Self::MacOs
        }
    }
}

/// The facts by which a worker is recognized.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Identity {
    /// No listener is visible, as on another machine or in another network namespace (C-RSM-7b).
    #[default]
    Port,
    /// The ids of the listening processes, on macOS and Windows (C-RSM-7c). An id can be reused, and survives `exec`.
    ProcessIds(Sockets),
    /// The inodes of the listeners, on Linux, if their processes are invisible. A server that restarts behind an inherited socket
    /// keeps this identity (C-RSM-7d).
    Listeners(Sockets),
    /// The inodes of the listeners and their processes, on Linux.
    Processes {
        sockets: Sockets,
        /// The server's processes that have any of the sockets.
        owners: Vec<u32>,
        /// The sockets that they have.
        own: Sockets,
        layout: Layout,
    },
}

/// The way in which a server uses its visible processes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Layout {
    /// It has not responded yet, and may still fork: uWSGI listens before it loads its application.
    #[default]
    Unknown,
    /// This process was alone at the first response. Its later children have merely inherited the listener.
    Single(u32),
    /// This process is the server. It accepts connections itself, or leaves that to several children.
    Parent(u32),
    /// This process accepts the connections, and its parent keeps the listener for a successor.
    OnlyChild(u32),
    /// Several processes accept connections, and their parent has no listener.
    Siblings,
    /// A gRPC server whose processes each have their own listener. Each session stays in one of them (C-RSM-7e).
    Separate,
}

impl Layout {
    /// The process whose exit is a restart.
    pub(crate) fn main_process(self) -> Option<u32> {
        match self {
            Self::Single(pid) | Self::Parent(pid) | Self::OnlyChild(pid) => Some(pid),
            Self::Unknown | Self::Siblings | Self::Separate => None,
        }
    }

    /// Whether a session's state can be lost while the worker's fingerprint stays the same.
    pub(crate) fn needs_record(self) -> bool {
        matches!(self, Self::OnlyChild(_) | Self::Separate)
    }
}

/// An event that may reveal a restart. Its `sockets` are the listeners that were visible right after it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Observation<'a> {
    /// The port has accepted a connection.
    Accepted {
        sockets: Option<&'a Sockets>,
        /// Before that, the health check's HTTP/2 connection has closed without GOAWAY.
        has_broken: bool,
    },
    /// The port has refused a connection.
    Refused { sockets: Option<&'a Sockets> },
    /// These processes have the port's listeners now.
    Owners(&'a [u32]),
}

/// The meaning of an [`Observation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing indicates a restart.
    Same,
    /// The same worker listens, and its backlog is full.
    Busy,
    /// No server listens.
    Closed,
    /// Another server listens.
    Restarted,
    /// The worker's main or last process, which had this id, has exited. Its listener may still be open.
    Exited(u32),
}

/// The connections of tunnels after which the listeners are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DialCheck {
    None,
    /// Those of a session that has had one before, because listing is slow.
    ContinuedSessions,
    All,
}

impl Identity {
    /// Decides whether the worker is still the same.
    pub(crate) fn judge(&self, platform: Platform, observation: Observation<'_>) -> Verdict {
        match observation {
            Observation::Accepted {
                sockets,
                has_broken,
            } => {
                let is_restarted = match (self, sockets) {
                    // The new listener may be invisible.
                    (Self::ProcessIds(_), None) => true,
                    (Self::ProcessIds(before), Some(now)) => has_broken || before.is_disjoint(now),
                    (
                        Self::Listeners(before)
                        | Self::Processes {
                            sockets: before, ..
                        },
                        Some(now),
                    ) => before.is_disjoint(now),
                    // Linux lists all listeners, so a missing one has merely closed since the connection.
                    (Self::Port, _) | (_, None) => has_broken,
                };
                if is_restarted {
                    Verdict::Restarted
                } else {
                    Verdict::Same
                }
            }
            Observation::Refused { sockets } => {
                if platform == Platform::Windows && sockets.is_some() && sockets == self.sockets() {
                    Verdict::Busy
                } else {
                    Verdict::Closed
                }
            }
            Observation::Owners(now) => {
                let main = self.layout().main_process();
                let needed = main.as_ref().map_or(self.owners(), std::slice::from_ref);
                match needed.first() {
                    Some(pid) if !needed.iter().any(|pid| now.contains(pid)) => {
                        Verdict::Exited(*pid)
                    }
                    _ => Verdict::Same,
                }
            }
        }
    }

    /// The check for a restart since the last health check. The exit of a visible process is detected directly.
    pub(crate) fn dial_check(&self) -> DialCheck {
        match self {
            Self::Port | Self::Processes { .. } => DialCheck::None,
            Self::ProcessIds(_) => DialCheck::ContinuedSessions,
            Self::Listeners(_) => DialCheck::All,
        }
    }

    /// The hash by which a later sidecar recognizes this worker (K-ATT-8), unique across machines and reboots. Nodes have stored
    /// those of released sidecars, so its input must not change.
    pub(crate) fn fingerprint(&self) -> Option<[u8; 32]> {
        let (origin, sockets) = match self {
            Self::Processes {
                sockets, owners, ..
            } if owners.len() == 1 => (processes::identity(owners[0])?, sockets),
            // The processes may change, so the successor looks up those of the sessions (K-ATT-8d).
            Self::Processes { sockets, .. } => {
                (format!("several {}", processes::boot_id()?), sockets)
            }
            Self::Listeners(sockets) => (processes::boot_id()?, sockets),
            Self::Port | Self::ProcessIds(_) => return None,
        };
        Some(key::hash(&format!("{origin} {sockets:?}")))
    }

    pub(crate) fn sockets(&self) -> Option<&Sockets> {
        match self {
            Self::Port => None,
            Self::ProcessIds(sockets)
            | Self::Listeners(sockets)
            | Self::Processes { sockets, .. } => Some(sockets),
        }
    }

    /// The visible processes that have a listener.
    pub(crate) fn owners(&self) -> &[u32] {
        match self {
            Self::Processes { owners, .. } => owners,
            _ => &[],
        }
    }

    /// The listeners of the visible processes.
    pub(crate) fn own_sockets(&self) -> Option<&Sockets> {
        match self {
            Self::Processes { own, .. } => Some(own),
            _ => None,
        }
    }

    pub(crate) fn layout(&self) -> Layout {
        match self {
            Self::Processes { layout, .. } => *layout,
            _ => Layout::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Busy, Closed, Exited, Restarted, Same};
    use super::*;

    fn with_layout(owners: &[u32], layout: Layout) -> Identity {
        Identity::Processes {
            sockets: [1].into(),
            owners: owners.to_vec(),
            own: Sockets::new(),
            layout,
        }
    }

    fn processes(owners: &[u32]) -> Identity {
        with_layout(owners, Layout::Unknown)
    }

    #[test]
    fn c_rsm_7f_exit_of_the_main_or_the_last_process_is_a_restart() {
        let layouts = [
            Layout::Parent(7),
            Layout::OnlyChild(8),
            Layout::Siblings,
            Layout::Separate,
        ];
        for (now, expected) in [
            (&[7, 8, 9][..], [Same; 4]),
            (&[7, 9], [Same, Exited(8), Same, Same]),
            (&[8, 9], [Exited(7), Same, Same, Same]),
            (&[9], [Exited(7), Exited(8), Exited(7), Exited(7)]),
        ] {
            let judge = |layout| {
                with_layout(&[7, 8], layout).judge(Platform::Linux, Observation::Owners(now))
            };
            assert_eq!(layouts.map(judge), expected, "{now:?}");
        }
    }

    /// Proves C-RSM-7d.
    #[test]
    fn c_rsm_7_each_observation_is_judged_on_each_platform() {
        let [same, overlapping, other] =
            [&[1][..], &[1, 2], &[2]].map(|ids| Sockets::from_iter(ids.to_vec()));
        let accepted = |sockets, has_broken| Observation::Accepted {
            sockets,
            has_broken,
        };
        let refused = |sockets| Observation::Refused { sockets };
        let ids = Identity::ProcessIds(same.clone());
        let workers = [
            (Platform::Linux, Identity::Port),
            (Platform::Linux, Identity::Listeners(same.clone())),
            (Platform::Linux, processes(&[7])),
            (Platform::Linux, processes(&[7, 8])),
            (Platform::MacOs, ids.clone()),
            (Platform::Windows, ids),
            (Platform::Windows, Identity::Port),
        ];
        #[rustfmt::skip]
        let table = [
            (accepted(Some(&same), false),        [Same,      Same,      Same,      Same,      Same,      Same,      Same]),
            (accepted(Some(&overlapping), false), [Same,      Same,      Same,      Same,      Same,      Same,      Same]),
            (accepted(Some(&other), false),       [Same,      Restarted, Restarted, Restarted, Restarted, Restarted, Same]),
            (accepted(None, false),               [Same,      Same,      Same,      Same,      Restarted, Restarted, Same]),
            (accepted(Some(&same), true),         [Restarted, Same,      Same,      Same,      Restarted, Restarted, Restarted]),
            (accepted(None, true),                [Restarted; 7]),
            (refused(Some(&same)),                [Closed,    Closed,    Closed,    Closed,    Closed,    Busy,      Closed]),
            (refused(Some(&other)),               [Closed; 7]),
            (refused(None),                       [Closed; 7]),
            (Observation::Owners(&[7, 9]),        [Same; 7]),
            (Observation::Owners(&[8]),           [Same,      Same,      Exited(7), Same,      Same,      Same,      Same]),
        ];
        for (observation, expected) in table {
            let judge = |(platform, identity): &(Platform, Identity)| {
                identity.judge(*platform, observation)
            };
            assert_eq!(workers.each_ref().map(judge), expected, "{observation:?}");
        }
    }

    #[test]
    #[cfg_attr(
        any(feature = "portable", not(target_os = "linux")),
        ignore = "needs Linux"
    )]
    fn k_att_8_fingerprints_differ_for_one_process_several_and_invisible_ones() {
        let own = std::process::id();
        let released = pontoon_net::platform::process_identity(own).unwrap() + " {1}";
        assert_eq!(processes(&[own]).fingerprint(), Some(key::hash(&released)));
        let [one, other] = [1, 2].map(|inode| Identity::Listeners([inode].into()).fingerprint());
        assert!(one.is_some() && other.is_some() && one != other);
        let several = processes(&[own, own + 1]).fingerprint();
        assert!(![None, one, processes(&[own]).fingerprint()].contains(&several));
        assert_eq!(processes(&[own + 1, own + 2]).fingerprint(), several);
        for identity in [Identity::Port, Identity::ProcessIds([1].into())] {
            assert_eq!(identity.fingerprint(), None, "{identity:?}");
        }
    }
}
