//! Decides which data of a response is output: the sign that the worker's engine makes progress (C-EJE-3).
//!
//! A hung LLM server still sends headers, a first event with the role, and SSE comments as keepalives.

use http::HeaderMap;
use http::header::CONTENT_TYPE;
use pontoon_net::clock;
use std::time::Duration;
use tokio::time::Instant;

/// Data in this initial period of a response doesn't count as output.
const PREAMBLE: Duration = Duration::from_secs(1);

/// The position within an event stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    Start,
    Comment,
    Field,
}

/// The filter for one response.
#[derive(Debug)]
pub struct OutputFilter {
    /// The end of the preamble, until data has arrived after it.
    counts_from: Option<Instant>,
    /// `None` unless the response is an event stream.
    line: Option<Line>,
    has_content: bool,
    has_output: bool,
}

impl OutputFilter {
    /// The filter for a response with these headers.
    pub fn new(headers: &HeaderMap) -> Self {
        const EVENTS: &[u8] = b"text/event-stream";
        let start = headers
            .get(CONTENT_TYPE)
            .and_then(|value| value.as_bytes().get(..EVENTS.len()));
        Self {
            counts_from: Some(clock::now() + PREAMBLE),
            line: start
                .filter(|start| start.eq_ignore_ascii_case(EVENTS))
                .map(|_| Line::Start),
            has_content: false,
            has_output: false,
        }
    }

    /// Scans the next part of the body.
    pub fn observe(&mut self, data: &[u8]) {
        let has_content = self.line.as_mut().is_none_or(|line| scan(line, data));
        self.counts_from.take_if(|from| *from <= clock::now());
        self.has_content |= has_content;
        self.has_output |= has_content && self.counts_from.is_none();
    }

    /// Whether there was any data other than comments, also in the preamble.
    pub fn has_content(&self) -> bool {
        self.has_content
    }

    /// Whether there was output since the last call.
    pub fn take(&mut self) -> bool {
        std::mem::take(&mut self.has_output)
    }
}

/// Advances the position, and returns whether the data has anything but comments and empty lines. The usual event is decided by
/// its first and last byte.
fn scan(line: &mut Line, mut data: &[u8]) -> bool {
    let is_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
    while let Some((byte, rest)) = data.split_first() {
        *line = match (*line, byte) {
            _ if is_end(byte) => Line::Start,
            (Line::Start, b':') | (Line::Comment, _) => Line::Comment,
            (Line::Start | Line::Field, _) => {
                *line = match rest.iter().rposition(is_end).map(|end| rest.get(end + 1)) {
                    Some(None) => Line::Start,
                    Some(Some(b':')) => Line::Comment,
                    Some(Some(_)) | None => Line::Field,
                };
                return true;
            }
        };
        data = rest;
    }
    false
}

/// Whether a path is a gRPC method for health or metadata. Like a `GET`, it succeeds on a hung server, or waits on an idle one.
pub fn is_grpc_probe(path: &str) -> bool {
    const KSERVE: [&str; 6] = [
        "ServerLive",
        "ServerReady",
        "ServerMetadata",
        "ModelReady",
        "ModelMetadata",
        "ModelConfig",
    ];
    let method = path.strip_prefix("/inference.GRPCInferenceService/");
    path.starts_with("/grpc.health.")
        || path.starts_with("/grpc.reflection.")
        || path.starts_with("/grpc.channelz.")
        || path.starts_with("/xds.service.orca.")
        || method.is_some_and(|method| KSERVE.contains(&method))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(content_type: &'static str) -> OutputFilter {
        let value = http::HeaderValue::from_static(content_type);
        OutputFilter::new(&HeaderMap::from_iter([(CONTENT_TYPE, value)]))
    }

    #[tokio::test(start_paused = true)]
    async fn c_eje_3_comments_and_the_first_second_are_no_output() {
        let mut events = filter("Text/Event-Stream; charset=utf-8");
        let mut json = filter("application/json");
        events.observe(b"data: role\n\n: pi");
        json.observe(b"{");
        assert!(!events.take() && !json.take());
        tokio::time::advance(PREAMBLE).await;
        for (data, is_output) in [
            ("ng\n\n", false),
            (": ping\r\n\r\n:\n", false),
            (": ping\n\ndata", true),
            (": a\n\n:", true),
            ("data: in a comment\n", false),
            ("data: a\n\n", true),
        ] {
            events.observe(data.as_bytes());
            assert_eq!(events.take(), is_output, "{data:?}");
        }
        json.observe(b":1}");
        assert!(json.take() && !json.take());
    }
}
