//! Ends an exchange of which one side has failed or left. As over a direct connection, the other side first receives the bytes
//! that have arrived, and then the failure (C-FWD-8 to C-FWD-8c).

use super::body::Source;
use super::flow::Flow;
use super::responder::Responder;
use super::stream_error::StreamError;
use super::{End, Exchange, for_client};
use futures::FutureExt as _;
use h2::Reason;
use http::{HeaderMap, HeaderValue};
use pontoon_net::io::linger;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout;

/// The size and time limits for discarding the bytes of a peer whose receiver is gone.
const DISCARDED_MAX: usize = 16 << 20;
const DISCARD_FOR: Duration = Duration::from_secs(5);

/// How long a cancellation waits for the tunnel to write the bytes that its worker has room for.
const CANCEL_DELAY_MAX: Duration = Duration::from_millis(100);

impl Exchange {
    /// Forwards the last bytes of a client that has cancelled or disconnected, and then cancels. Only an upgraded connection
    /// waits for its worker to read them.
    pub(super) async fn cancel_after_data(
        &mut self,
        reason: Option<Reason>,
        is_upgraded: bool,
    ) -> End {
        let is_open = self.gate.as_ref().is_none_or(|gate| {
            let opened = gate.opened();
            opened.now_or_never().is_some()
        });
        if let Some(up) = self.up.as_mut().filter(|up| is_open && !up.is_done()) {
            if is_upgraded {
                forward_rest(up, self.down.as_mut()).await;
            } else if up.forward_arrived() {
                let _or_late = timeout(CANCEL_DELAY_MAX, up.flush()).await;
            }
        }
        self.cancel(reason)
    }

    /// Ends a response whose worker has failed. If that takes a reset, [`Self::finish_response`] sends it.
    pub(super) fn failed_after_head(&mut self, failure: StreamError) -> End {
        let reset = failure.reason.filter(|_| failure.reset).map(for_client);
        let was_aborted = self
            .attempt
            .tunnel
            .as_ref()
            .is_some_and(|one| one.was_aborted());
        if failure.is_connection_lost() && was_aborted {
            self.break_response();
        } else if !(failure.is_connection_lost() && self.end_as_unavailable()) {
            self.attempt.pending_reset = Some(reset.unwrap_or(Reason::INTERNAL_ERROR));
        }
        reset.map_or(End::Broken, End::WorkerReset)
    }

    /// Ends a response immediately, without its worker.
    pub(super) fn break_response(&mut self) {
        if !self.end_as_unavailable()
            && let Some(down) = &mut self.down
        {
            down.reset(Reason::INTERNAL_ERROR);
        }
    }

    /// Ends a gRPC response with C-ERR-10, if that is possible. gRPC clients reconnect after UNAVAILABLE, but not after a reset.
    fn end_as_unavailable(&mut self) -> bool {
        let row = Fault::WorkerLost.row();
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", (row.code as u16).into());
        trailers.insert("grpc-message", HeaderValue::from_static(row.text));
        let down = self.down.as_mut();
        down.is_some_and(|down| down.end_early(trailers))
    }

    /// Whether [`Self::finish_response`] has anything to do.
    pub(crate) fn has_unfinished_response(&self) -> bool {
        self.attempt.pending_reset.is_some()
    }

    /// Forwards the last bytes of a failed worker however late the client reads them, and then resets the response. The call
    /// must have released its slot.
    pub(crate) async fn finish_response(&mut self) {
        self.attempt.permit = None;
        if let Some(up) = &mut self.up {
            up.reset(Reason::CANCEL);
        }
        if let (Some(down), Some(reason)) = (&mut self.down, self.attempt.pending_reset.take()) {
            forward_rest(down, self.up.as_mut()).await;
            down.reset(reason);
        }
    }

    /// Ends the exchange. A client may still be sending its request, and many read the response only afterwards. So the rest
    /// of the request is read and discarded, within limits.
    pub(crate) fn finish(self) {
        let is_answered = self.down.as_ref().is_some_and(Flow::is_done);
        let up = self.up.filter(|up| !up.is_done());
        let Some(mut request) = self.body.or_else(|| up.map(Flow::into_source)) else {
            return;
        };
        let is_ours_to_read = match (&self.responder, &request) {
            (Responder::H2(_) | Responder::Forwarded(_), _) => true,
            (Responder::H1(_), Source::Raw(_)) => is_answered,
            // The connection lingers by itself.
            (Responder::H1(_), _) => false,
        };
        if !is_ours_to_read || request.is_end() {
            return;
        }
        tasks::spawn(Kind::Worker, "rest of a request", async move {
            let rest = async {
                let mut taken = 0;
                while let Some(Ok(bytes)) = poll_fn(|cx| request.poll_data(cx)).await {
                    taken += bytes.len();
                    if taken > DISCARDED_MAX || !linger::takes(taken, bytes.len()) {
                        return;
                    }
                    request.release(bytes.len());
                }
            };
            let _or_reset = timeout(DISCARD_FOR, rest).await;
        });
    }
}

/// Forwards the rest of a direction whose sender is gone. If the receiver sends something, a direct connection would fail its
/// write. So it then has only [`DISCARD_FOR`] to read, and its bytes are discarded, because it may read only after a write.
async fn forward_rest(flow: &mut Flow, mut opposite: Option<&mut Flow>) {
    let limit = async {
        let mut discard = async || {
            poll_fn(|cx| {
                let opposite = opposite.as_deref_mut();
                opposite.map_or(Poll::Pending, |opposite| opposite.poll_discard(cx))
            })
            .await;
            tokio::task::yield_now().await;
        };
        discard().await;
        let discard_all = async {
            loop {
                discard().await;
            }
        };
        let _elapsed: Result<(), _> = timeout(DISCARD_FOR, discard_all).await;
    };
    let rest = async {
        poll_fn(|cx| flow.poll_rest(cx)).await;
        flow.flush().await;
    };
    tokio::select! {
        biased;
        () = rest => {}
        () = limit => {}
    }
}
