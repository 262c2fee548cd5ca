//! The sort key that decides which session without a client is preempted first when a new session needs its slot.

use crate::machine::Clock;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a slot is protected after a clean close, in entries before `LEFT_FORMAT`. A client that intends to continue has
/// reconnected by then.
pub(super) const PREEMPT_AFTER: Duration = Duration::from_secs(5);

/// The classes of sessions without a client, in the order of preemption. It is stored as a byte, which was a `bool` up to format 9.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum Class {
    /// No client has sent its id or cookie.
    Unresumed,
    /// A client has resumed it, or has sent its id or cookie on its first connection.
    Resumed,
    /// It has a name, so its user would get a new session without an error. From
    /// format 10 on.
    Named,
}

impl From<u8> for Class {
    fn from(number: u8) -> Self {
        match number {
            0 => Self::Unresumed,
            1 => Self::Resumed,
            _ => Self::Named,
        }
    }
}

impl From<Class> for u8 {
    fn from(class: Class) -> Self {
        class as u8
    }
}

/// The evidence that a session's client returns to it. It is stored as a byte, which was a `bool` up to format 10.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
pub enum ClientHistory {
    /// There is none.
    #[default]
    Unknown,
    /// A client has resumed it.
    Resumed,
    /// A client has sent its id or cookie, but only on its first connection. From
    /// format 11 on.
    Identified,
}

impl ClientHistory {
    pub(super) fn class(self) -> Class {
        match self {
            Self::Unknown => Class::Unresumed,
            Self::Resumed | Self::Identified => Class::Resumed,
        }
    }
}

impl From<u8> for ClientHistory {
    fn from(number: u8) -> Self {
        match number {
            0 => Self::Unknown,
            1 => Self::Resumed,
            _ => Self::Identified,
        }
    }
}

impl From<ClientHistory> for u8 {
    fn from(history: ClientHistory) -> Self {
        history as u8
    }
}

/// The sort key of a preemptible session: the lowest is preempted first.
///
/// The two highest bits are its [`Class`], or 3 if it was held before `LEFT_FORMAT`. Within each class, the session that was left
/// longest ago comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence(pub(super) u64);

impl Precedence {
    const TIME_BITS: u32 = 62;
    const TIME: u64 = (1 << Self::TIME_BITS) - 1;
    const HELD: u64 = 3;

    /// The key of a session whose slot may be taken now.
    pub(super) fn takeable(class: Class, since: Clock) -> Self {
        Self(since.0 & Self::TIME | (class as u64) << Self::TIME_BITS)
    }

    /// The key of a session that has been held since a clean close at `since`.
    pub(super) fn held(since: Clock) -> Self {
        Self(since.0 & Self::TIME | Self::HELD << Self::TIME_BITS)
    }

    pub(super) fn is_takeable(self) -> bool {
        self.class() != Self::HELD
    }

    pub(super) fn is_named(self) -> bool {
        self.class() == Class::Named as u64
    }

    /// The key's class, without its time.
    pub(super) fn class(self) -> u64 {
        self.0 >> Self::TIME_BITS
    }

    /// The first instant at which its slot may be taken.
    pub(super) fn free_from(self) -> Clock {
        if self.is_takeable() {
            return Clock(0);
        }
        // Strictly after `PREEMPT_AFTER`.
        Clock(self.0 & Self::TIME).after(PREEMPT_AFTER + Duration::from_millis(1))
    }
}
