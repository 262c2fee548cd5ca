//! Lets the calls of a connection share an open or a resume that is in flight, and finds the session that is pinned for a call.

use super::Connection;
use super::pin::{self, Pin, Pins};
use futures::future::{BoxFuture, FutureExt as _, Shared, WeakShared};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_scheduler::{CallRequest, SessionHandle};
use std::sync::Arc;
use std::time::Duration;

/// A session open or resume that several calls of a connection may share. It runs as long as any of them waits for it.
pub(in crate::call) type Joining<M> = Shared<BoxFuture<'static, Result<Arc<M>, Failed>>>;

/// A weak reference to a shared open or resume, which does not keep it running.
pub(in crate::call) type WeakJoining<M> = WeakShared<BoxFuture<'static, Result<Arc<M>, Failed>>>;

/// The error of a shared open or resume.
#[derive(Clone, Copy, Debug)]
pub(in crate::call) struct Failed {
    pub(in crate::call) fault: Fault,
    /// The time until the deadline of the call that started the operation.
    left: Duration,
}

impl Failed {
    /// With less time left than this, the error may be due to the deadline alone.
    const HARDLY: Duration = Duration::from_millis(300);

    pub(in crate::call) fn of(fault: Fault, request: &CallRequest) -> Self {
        let left = request.left();
        Self { fault, left }
    }

    /// Whether the operation ran under another call's short deadline, and this call has more time left.
    pub(in crate::call) fn had_less_time(self, request: &CallRequest) -> bool {
        self.left < Self::HARDLY && self.left < request.left()
    }
}

/// For a call whose own deadline has expired.
impl From<Fault> for Failed {
    fn from(fault: Fault) -> Self {
        let left = Duration::MAX;
        Self { fault, left }
    }
}

/// The state of a pin, which all calls with its key share.
pub(in crate::call) enum Pinned<M> {
    /// No session is pinned.
    No,
    /// This session is pinned.
    Session(RequestId),
    /// A session is being opened.
    Opening(Joining<M>),
}

impl<M: SessionHandle> Connection<M> {
    /// The state of the pin with this key.
    pub(in crate::call) fn pinned(&self, key: &pin::Key, is_check: bool) -> Pinned<M> {
        match self.state().pins.for_call(key, is_check) {
            None => Pinned::No,
            Some(Pin::Session(id)) => Pinned::Session(*id),
            Some(Pin::Opening(open)) => open.upgrade().map_or(Pinned::No, Pinned::Opening),
        }
    }

    /// Starts an open that the calls with this pin key share, or returns the one that is in flight.
    pub(in crate::call) fn opens(
        &self,
        key: &pin::Key,
        open: BoxFuture<'static, Result<Arc<M>, Failed>>,
    ) -> Joining<M> {
        let state = &mut *self.state();
        if let Some(Pin::Opening(running)) = state.pins.get(key)
            && let Some(running) = running.upgrade()
        {
            return running;
        }
        let open = open.shared();
        if let Some(weak) = open.downgrade() {
            let is_idle = |pin: &Pin<WeakJoining<M>>| match pin {
                Pin::Session(id) => state.memberships.get(id).is_none_or(|one| one.calls == 0),
                Pin::Opening(_) => false,
            };
            state.pins.starts(key.clone(), weak, is_idle);
        }
        open
    }

    /// Reads or changes the pins, under the connection's lock.
    pub(in crate::call) fn with_pins<T>(
        &self,
        act: impl FnOnce(&mut Pins<WeakJoining<M>>) -> T,
    ) -> T {
        act(&mut self.state().pins)
    }

    /// Starts a resume that the same caller's calls share, or returns the one that is in flight.
    pub(in crate::call) fn resumes(
        &self,
        id: RequestId,
        key: &pin::Key,
        resume: BoxFuture<'static, Result<Arc<M>, Failed>>,
    ) -> Joining<M> {
        let mut state = self.state();
        let what = (id, key.clone());
        if let Some(running) = state.resuming.get(&what).and_then(WeakShared::upgrade) {
            return running;
        }
        let resume = resume.shared();
        if let Some(weak) = resume.downgrade() {
            state.resuming.insert(Box::new(what), weak);
        }
        resume
    }

    /// Removes a resume that has completed.
    pub(in crate::call) fn resumed(&self, id: RequestId, key: &pin::Key) {
        self.state().resuming.remove(&(id, key.clone()));
    }
}
