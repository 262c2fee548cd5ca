//! Ends a response only once other workers have made the same change, and turns it into an error if one has failed (C-MOD-9).

use super::stream_error::StreamError;
use bytes::{Bytes, BytesMut};
use http::StatusCode;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// The maximum size of the end of a response that is held back.
const HELD_MAX: usize = 64 << 10;

pub(crate) struct Failure {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

/// The result of the other workers.
pub(super) type Others = oneshot::Receiver<Result<(), Failure>>;

/// The state of a streamed response. Its progress passes, and its result waits.
pub(crate) struct Joined {
    held: BytesMut,
    has_ended: bool,
    others: Option<Others>,
}

impl Joined {
    pub(super) fn new(others: Others) -> Self {
        Self {
            held: BytesMut::new(),
            has_ended: false,
            others: Some(others),
        }
    }

    /// `poll_own` reads the response of the call's own worker.
    pub(super) fn poll_data(
        &mut self,
        cx: &mut Context<'_>,
        mut poll_own: impl FnMut(&mut Context<'_>) -> Poll<Option<Result<Bytes, StreamError>>>,
    ) -> Poll<Option<Result<Bytes, StreamError>>> {
        while !self.has_ended {
            match ready!(poll_own(cx)).transpose()? {
                Some(data) if self.held.is_empty() && !pontoon_llm::has_success(&data) => {
                    return Poll::Ready(Some(Ok(data)));
                }
                Some(data) => self.held.extend_from_slice(&data),
                None => self.has_ended = true,
            }
            if self.held.len() > HELD_MAX {
                return Poll::Ready(Some(Ok(self.held.split().freeze())));
            }
        }
        let Some(others) = &mut self.others else {
            return Poll::Ready(None);
        };
        let result = ready!(Pin::new(others).poll(cx));
        self.others = None;
        let end = match result.map_err(|_| StreamError::default())? {
            Ok(()) => self.held.split().freeze(),
            Err(failure) => pontoon_llm::error_line(&failure.message).into(),
        };
        Poll::Ready((!end.is_empty()).then_some(Ok(end)))
    }
}
