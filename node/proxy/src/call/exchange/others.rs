//! The part of an exchange whose request also goes to other workers. [`super::joined`] has the body of its response.

use super::body::Source;
use super::joined::{Failure, Joined, Others};
use super::{End, Exchange, length};
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Response};
use std::future::poll_fn;
use tokio::sync::oneshot;

impl Exchange {
    /// Makes the response wait for a result of other workers. Returns the buffered request body for them, and the result's sender.
    pub(crate) fn join(&mut self) -> (Bytes, oneshot::Sender<Result<(), Failure>>) {
        let (done, others) = oneshot::channel();
        self.others = Some(others);
        match &self.body {
            Some(Source::Buffered(body, _)) => (body.clone(), done),
            _ => (Bytes::new(), done),
        }
    }

    /// Forwards a stream as it arrives. Any other response waits, because its status may have to change.
    pub(super) async fn respond_with_others(
        &mut self,
        mut head: Response<()>,
        mut body: Source,
        others: Others,
    ) -> End {
        let is_success = head.status().is_success();
        if is_success
            && length(&head).is_none()
            && !body.is_end()
            && !head.headers().contains_key(CONTENT_ENCODING)
        {
            let joined = Source::Joined(Box::new((body, Joined::new(others))));
            return self.answered(head, Bytes::new(), joined).await;
        }
        let result = tokio::select! {
            biased;
            result = others => result,
            reason = poll_fn(|cx| self.responder.poll_reset(cx)) => return self.cancel(reason),
        };
        if let Ok(Err(failure)) = result
            && is_success
        {
            let error = Bytes::from(pontoon_llm::error_line(&failure.message));
            *head.status_mut() = failure.status;
            let headers = head.headers_mut();
            headers.remove(CONTENT_ENCODING);
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            headers.insert(CONTENT_LENGTH, error.len().into());
            body = Source::Buffered(error, None);
        }
        self.answered(head, Bytes::new(), body).await
    }
}
