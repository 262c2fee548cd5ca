//! The sending half of an HTTP/2 stream, as a [`Sink`](super::body::Sink).

use bytes::Bytes;
use h2::{Reason, SendStream};
use http::HeaderMap;
use pontoon_net::http2::FRAME_MAX;
use pontoon_net::memory::{self, Charge};
use pontoon_net::unwritten::Unwritten;
use pontoon_tunnel::Credit;
use std::task::{Context, Poll, ready};

/// The number of body bytes that may be sent together with a request's headers. Enough for a typical unary message.
const WITH_HEAD: usize = FRAME_MAX as usize;

/// The memory that h2 needs for a queued frame, besides its bytes.
const FRAME_COST: usize = 384;

pub(crate) struct H2Sink {
    stream: SendStream<Bytes>,
    /// The first chunk of a request is still to come, and needs no capacity. h2 assigns none until the headers are written, so
    /// headers and body would otherwise take two writes at each hop.
    is_new: bool,
    /// Set for a request.
    credit: Option<Credit>,
    unwritten: Unwritten,
}

impl H2Sink {
    /// The sink for a request whose headers are about to be sent.
    pub(super) fn request(stream: SendStream<Bytes>, credit: Credit) -> Self {
        Self {
            is_new: true,
            credit: Some(credit),
            ..Self::response(stream)
        }
    }

    pub(super) fn response(stream: SendStream<Bytes>) -> Self {
        Self {
            stream,
            is_new: false,
            credit: None,
            unwritten: Unwritten::default(),
        }
    }

    pub(super) fn is_new(&self) -> bool {
        self.is_new
    }

    pub(super) fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<Option<Reason>> {
        let reset = ready!(self.stream.poll_reset(cx));
        self.credit = None;
        Poll::Ready(reset.ok())
    }

    pub(super) fn poll_room(
        &mut self,
        cx: &mut Context<'_>,
        wanted: usize,
    ) -> Poll<Result<usize, Option<Reason>>> {
        if self.is_new {
            return Poll::Ready(Ok(WITH_HEAD));
        }
        let room = self.poll_capacity(cx, wanted);
        match &mut self.credit {
            Some(credit) if room.is_pending() => credit.begin_wait(),
            Some(credit) => credit.end_wait(),
            None => {}
        }
        room
    }

    fn poll_capacity(
        &mut self,
        cx: &mut Context<'_>,
        wanted: usize,
    ) -> Poll<Result<usize, Option<Reason>>> {
        self.stream.reserve_capacity(wanted);
        loop {
            let room = self.stream.capacity();
            if room > 0 {
                return Poll::Ready(Ok(room));
            }
            match ready!(self.stream.poll_capacity(cx)) {
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(error.reason())),
                None => return Poll::Ready(Err(self.reset_reason(cx))),
            }
        }
    }

    pub(super) fn send(
        &mut self,
        cx: &mut Context<'_>,
        mut bytes: Bytes,
        next: Next,
        charge: &Charge,
    ) -> Result<(), Option<Reason>> {
        if std::mem::take(&mut self.is_new)
            && let Some(credit) = &self.credit
        {
            bytes = credit.watch(bytes);
        }
        if next == Next::Unknown || bytes.len() >= memory::STEP / 2 {
            let charge = charge.another(bytes.len() + FRAME_COST);
            bytes = self.unwritten.track_with(bytes, charge);
        }
        let sent = self.stream.send_data(bytes, next == Next::End);
        sent.map_err(|_| self.reset_reason(cx))
    }

    pub(super) fn finish(&mut self, trailers: Option<HeaderMap>) -> Result<(), Option<Reason>> {
        match trailers {
            Some(trailers) => self.stream.send_trailers(trailers),
            None => self.stream.send_data(Bytes::new(), true),
        }
        .map_err(|error| error.reason())
    }

    /// Returns when a reset would discard nothing.
    pub(super) async fn flush(&self) {
        self.unwritten.written().await;
    }

    pub(super) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub(super) fn reset(&mut self, reason: Reason) {
        self.credit = None;
        self.stream.send_reset(reason);
    }

    fn reset_reason(&mut self, cx: &mut Context<'_>) -> Option<Reason> {
        match self.poll_reset(cx) {
            Poll::Ready(reason) => reason,
            Poll::Pending => None,
        }
    }
}

/// The part of a message that follows a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    End,
    /// More data or trailers, which have arrived already.
    More,
    /// Its source may still fail.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use http::Request;
    use pontoon_tunnel::StreamPermit;
    use std::task::Waker;
    use tokio::io::AsyncReadExt as _;

    #[tokio::test]
    async fn small_body_is_written_with_its_headers() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let (mut sender, mut connection) = h2::client::handshake(near).await.unwrap();
        let (_answer, stream) = sender.send_request(Request::new(()), false).unwrap();
        let mut sink = H2Sink::request(stream, StreamPermit::detached().credit());
        let mut cx = Context::from_waker(Waker::noop());
        assert!(matches!(sink.poll_room(&mut cx, 4), Poll::Ready(Ok(4..))));
        let body = Bytes::from_static(b"body");
        sink.send(&mut cx, body, Next::End, &Charge::default())
            .unwrap();
        assert!(connection.poll_unpin(&mut cx).is_pending());
        let mut said = vec![0; 1024];
        let length = far.read(&mut said).await.unwrap();
        assert!(said[..length].ends_with(b"body"));
    }
}
