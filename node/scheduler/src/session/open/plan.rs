//! Chooses the command for an attempt to open a session, and the step after the directory's reply. Pure.

use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::command::{Binding, Reply};
use pontoon_raft::group::{ProposeError, Proposed};
use pontoon_tunnel::timeouts;
use std::time::Duration;

/// The reason for another attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryReason {
    NoSlot,
    QueueFull,
    NoLink,
    Unavailable,
}

impl RetryReason {
    /// The delay before the next attempt. A hint was stale, or a group is electing a leader, so it prevents a busy loop.
    pub(super) fn pause(self) -> Duration {
        Duration::from_millis(match self {
            Self::NoLink => 0,
            Self::NoSlot => 5,
            Self::QueueFull | Self::Unavailable => 50,
        })
    }

    /// The error if no time is left for another attempt.
    pub(super) fn fault(self) -> Fault {
        match self {
            Self::Unavailable => Fault::DirectoryUnavailable,
            Self::NoSlot | Self::QueueFull | Self::NoLink => Fault::NoWorkerInTime,
        }
    }
}

/// How long the directory may queue an open whose call has this much time `left`. 0 means that it must not queue it.
pub(super) fn wait_ms(may_queue: bool, left: Duration) -> u64 {
    if may_queue {
        left.as_millis().max(1) as u64
    } else {
        0
    }
}

/// The timeout of the proposal. A speculative call reaches its worker once the open is committed, so its deadline must not cancel
/// the open in flight.
pub(super) fn timeout(is_speculative: bool, left: Duration) -> Duration {
    if is_speculative {
        left.clamp(timeouts::FIRST_TUNNEL, timeouts::GROUP)
    } else {
        left.min(timeouts::GROUP)
    }
}

/// The step after a proposal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Bring up the first tunnel to this slot.
    Connect(Binding),
    /// Wait in the directory's queue.
    Wait,
    /// Join the session that another call has opened, once the local replica has the entry `index`.
    Join { id: RequestId, index: u64 },
    /// Nothing is bound or queued, so another attempt is safe.
    Abandon(RetryReason),
    /// The open may have been bound, so no other attempt is made before its cancel is confirmed (H-13).
    Cancel,
    /// No open gets this reply.
    Fail(Reply),
}

pub(super) fn after_reply(proposed: Result<Proposed<Reply>, ProposeError>) -> Step {
    let Proposed { reply, index } = match proposed {
        Ok(proposed) => proposed,
        Err(ProposeError::Unavailable) => return Step::Abandon(RetryReason::Unavailable),
        Err(ProposeError::Unknown) => return Step::Cancel,
    };
    match reply {
        Reply::Bound(binding) => Step::Connect(binding),
        Reply::Queued => Step::Wait,
        Reply::Shared(id) => Step::Join { id, index },
        Reply::NoSlot | Reply::InUse => Step::Abandon(RetryReason::NoSlot),
        Reply::QueueFull => Step::Abandon(RetryReason::QueueFull),
        Reply::Stale | Reply::Ended(_) => Step::Abandon(RetryReason::Unavailable),
        other => Step::Fail(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::id::{
        FunctionId, NodeBoot, NodeId, RegionId, TenantId, VersionId, WorkerId,
    };
    use pontoon_raft::directory::command::{
        Command, EndReason, Open, OpenOptions, RankedOpen, Ranking,
    };

    fn id() -> RequestId {
        RequestId::mint(RegionId(1), [1; 16])
    }

    fn open(ranking: Ranking) -> RankedOpen {
        RankedOpen {
            serial: None,
            max_age_ms: 0,
            opened_unix: 0,
            open: Open {
                id: id(),
                tenant: TenantId::from_random([2; 16]),
                function: FunctionId::from_random([3; 16]),
                version: VersionId::from_random([4; 16]),
                at: NodeBoot {
                    node: NodeId(1),
                    boot: 1,
                },
                seq: 1,
                asked: Default::default(),
                wait_ms: 0,
                window_ms: 0,
                absorbed: false,
                window_asked: false,
            },
            options: OpenOptions::default(),
            ranking,
            trial: None,
            keeps_named: false,
        }
    }

    #[test]
    fn command_has_a_ranking_only_if_it_needs_one() {
        let plain = open(Ranking::default());
        let ranked = open(Ranking {
            suspects: [WorkerId::from_random([5; 16])].into(),
            ..Ranking::default()
        });
        let without_ranking = Box::new((plain.open.clone(), OpenOptions::default()));
        for (open, keeps_named, expected) in [
            (&plain, false, Command::OpenWith(without_ranking)),
            (
                &ranked,
                false,
                Command::OpenRanked(Box::new(ranked.clone())),
            ),
            (
                &plain,
                true,
                Command::OpenKeepingNamed(Box::new(plain.clone())),
            ),
        ] {
            assert_eq!(
                RankedOpen {
                    keeps_named,
                    ..open.clone()
                }
                .into_command(false),
                expected
            );
        }
    }

    #[test]
    fn short_deadline_cancels_neither_a_queued_nor_a_speculative_open() {
        let ms = Duration::from_millis;
        assert_eq!(wait_ms(false, ms(900)), 0);
        assert_eq!(wait_ms(true, ms(900)), 900);
        assert_eq!(wait_ms(true, ms(0)), 1);
        for (is_speculative, left, expected) in [
            (false, 10, 10),
            (false, 9_000, 4_000),
            (true, 10, 2_000),
            (true, 9_000, 4_000),
        ] {
            assert_eq!(timeout(is_speculative, ms(left)), ms(expected));
        }
    }

    #[test]
    fn h_13_only_an_open_that_has_certainly_bound_nothing_is_abandoned() {
        use RetryReason::{NoSlot, QueueFull, Unavailable};
        let binding = Binding {
            worker: WorkerId::from_random([5; 16]),
            slot: 0,
            index: 1,
        };
        let reply = |reply| Ok(Proposed { reply, index: 7 });
        for (proposed, expected) in [
            (reply(Reply::Bound(binding)), Step::Connect(binding)),
            (reply(Reply::Queued), Step::Wait),
            (
                reply(Reply::Shared(id())),
                Step::Join { id: id(), index: 7 },
            ),
            (reply(Reply::NoSlot), Step::Abandon(NoSlot)),
            (reply(Reply::InUse), Step::Abandon(NoSlot)),
            (reply(Reply::QueueFull), Step::Abandon(QueueFull)),
            (reply(Reply::Stale), Step::Abandon(Unavailable)),
            (
                reply(Reply::Ended(EndReason::Cancelled)),
                Step::Abandon(Unavailable),
            ),
            (reply(Reply::Done), Step::Fail(Reply::Done)),
            (Err(ProposeError::Unavailable), Step::Abandon(Unavailable)),
            (Err(ProposeError::Unknown), Step::Cancel),
        ] {
            assert_eq!(after_reply(proposed.clone()), expected, "{proposed:?}");
        }
    }
}
