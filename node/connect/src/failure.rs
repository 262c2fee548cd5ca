//! The reasons why a call gets no response from a worker, and their rendering in the client's protocol. Pure.

use crate::body::{self, AnyBody};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use pontoon_proto::fault::{Code, Fault};
use pontoon_proto::head::{Dialect, REASON};

/// An error of `connect`, or one that a node has returned to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) status: StatusCode,
    pub(crate) message: Bytes,
    /// The node's headers that explain it.
    details: Vec<(HeaderName, HeaderValue)>,
}

impl Failure {
    pub(crate) fn new(status: StatusCode, message: impl Into<Bytes>) -> Self {
        Self {
            status,
            message: message.into(),
            details: Vec::new(),
        }
    }

    pub(crate) fn unreachable(cause: &str) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("pontoon connect: no node is reachable: {cause}"),
        )
    }

    pub(crate) fn session_lost() -> Self {
        Self::new(StatusCode::NOT_FOUND, Fault::SessionNotFound.row().text)
    }

    pub(crate) fn of(response: &Response<Bytes>) -> Self {
        let names = [
            RETRY_AFTER,
            WWW_AUTHENTICATE,
            HeaderName::from_static(REASON),
        ];
        let details = names
            .into_iter()
            .filter_map(|name| Some((name.clone(), response.headers().get(name)?.clone())));
        Self {
            details: details.collect(),
            ..Self::new(response.status(), response.body().clone())
        }
    }

    /// Renders it as a node would. `request` has the headers of the call.
    pub(crate) fn render(self, request: &HeaderMap) -> Response<AnyBody> {
        let mut response = Response::new(body::whole(""));
        let kind = if Dialect::of(request) == Dialect::Plain {
            *response.status_mut() = self.status;
            *response.body_mut() = body::whole(self.message.clone());
            Some(HeaderValue::from_static(
                if self.message.starts_with(b"{") {
                    "application/json"
                } else {
                    "text/plain"
                },
            ))
        } else {
            *response.headers_mut() = body::grpc_status(self.grpc_code(), &self.message);
            request.get(CONTENT_TYPE).cloned()
        };
        response.headers_mut().extend(
            kind.map(|kind| (CONTENT_TYPE, kind))
                .into_iter()
                .chain(self.details),
        );
        response
    }

    fn grpc_code(&self) -> Code {
        let alike = Fault::ALL
            .into_iter()
            .filter(|fault| self.status == fault.row().http_status);
        let fault = alike.min_by_key(|fault| !is_message_of(&self.message, *fault));
        fault.map_or(Code::Unavailable, |fault| fault.row().code)
    }
}

/// Whether the message of a node's error, as text or JSON, is that of `fault`.
pub(crate) fn is_message_of(message: &[u8], fault: Fault) -> bool {
    let json = String::from_utf8_lossy(message);
    let text = fault.row().text;
    message.starts_with(text.as_bytes())
        || json.starts_with(r#"{"error":"#) && json.contains(&format!(r#""message":"{text}"#))
}
