//! The response with which the echo worker imitates an LLM: an endless stream of one token per second.

use bytes::Bytes;
use futures::stream;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use std::time::Duration;

/// The header with which a request asks the worker for tokens instead of an echo.
pub(crate) const TOKENS: &str = "x-tokens";

/// A token with the JSON around it.
const TOKEN: Bytes = Bytes::from_static(&[b't'; 200]);

/// Reads a prompt, and returns the response body.
pub(super) async fn answer(prompt: Incoming) -> hyper::Result<BoxBody<Bytes, hyper::Error>> {
    prompt.collect().await?;
    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    let token = |_| Some(Ok(Frame::data(TOKEN)));
    let tokens = stream::poll_fn(move |cx| seconds.poll_tick(cx).map(token));
    Ok(StreamBody::new(tokens).boxed())
}
