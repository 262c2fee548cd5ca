//! The body of a response to an HTTP/1.1 client.

use super::h1_state::Event;
use super::h1_stream::Signals;
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use pontoon_net::io::pipe::{Aborted, Reader};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Reports an abort only after the connection has been flushed, because hyper and TLS then discard their unwritten output.
pub(super) struct ResponseBody {
    pub(super) reader: Reader,
    pub(super) signals: Arc<Signals>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Aborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Aborted>>> {
        let frame = ready!(Pin::new(&mut self.reader).poll_frame(cx));
        if matches!(frame, Some(Err(_))) {
            ready!(self.signals.poll_flushed());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.reader.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.reader.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.signals.step(Event::Responded);
    }
}
