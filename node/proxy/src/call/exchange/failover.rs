//! Keeps a worker's error response while the call is retried on another worker (C-ANY-8).

use super::body::Source;
use super::{End, Exchange};
use crate::call::rewrite::grpc_web::GrpcWeb;
use crate::call::rewrite::headers;
use bytes::{Bytes, BytesMut};
use h2::Reason;
use http::{Response, StatusCode};
use pontoon_health::Outcome;
use std::future::poll_fn;
use std::time::Duration;
use tokio::time::timeout;

/// An error whose body is larger or takes longer is forwarded instead.
const BODY_MAX: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// The response of the first attempt.
pub(super) struct FirstResponse {
    head: Response<()>,
    body: Bytes,
    trailers: Source,
    web: (Option<GrpcWeb>, Option<Box<http::HeaderValue>>),
}

impl Exchange {
    /// Whether a response is an error that another worker may not have.
    pub(super) fn is_retried(&self, head: &Response<()>) -> bool {
        self.attempt.handling.keeps_errors
            && self.can_repeat()
            && head.status() != StatusCode::GATEWAY_TIMEOUT
            && matches!(
                self.outcome_of_head(head.status(), headers::grpc_status(head.headers())),
                Outcome::WorkerError(Some(_))
            )
    }

    /// Reads an error response, which frees its worker, and fails the attempt.
    pub(super) async fn keep_response(&mut self, head: Response<()>, mut source: Source) -> End {
        self.watch_head(head.status(), headers::grpc_status(head.headers()));
        let mut body = BytesMut::new();
        let read = async {
            while let Some(data) = poll_fn(|cx| source.poll_data(cx)).await {
                body.extend_from_slice(&data?);
                if body.len() > BODY_MAX {
                    return Ok(None);
                }
            }
            poll_fn(|cx| source.poll_trailers(cx)).await.map(Some)
        };
        match timeout(BODY_TIMEOUT, read).await {
            Ok(Ok(Some(trailers))) => {
                let trailers = Source::Buffered(Bytes::new(), trailers.map(Box::new));
                self.first = Some(Box::new(FirstResponse {
                    head,
                    body: body.freeze(),
                    trailers,
                    web: (
                        self.attempt.handling.web,
                        self.attempt.handling.web_origin.clone(),
                    ),
                }));
            }
            Ok(Err(_lost)) => {}
            Ok(Ok(None)) | Err(_) => return self.answered(head, body.freeze(), source).await,
        }
        if let Some(up) = self.up.as_mut().filter(|up| !up.is_done()) {
            up.reset(Reason::CANCEL);
        }
        self.attempt.permit = None;
        self.maybe_delivered = true;
        End::Failed { again: false }
    }

    pub(crate) fn has_first_response(&self) -> bool {
        self.first.is_some()
    }

    /// Sends the response of the first attempt, if there was one.
    pub(crate) async fn send_first_response(&mut self) -> Option<End> {
        let first = self.first.take()?;
        (self.attempt.handling.web, self.attempt.handling.web_origin) = first.web;
        self.attempt.permit = None;
        Some(self.answered(first.head, first.body, first.trailers).await)
    }
}
