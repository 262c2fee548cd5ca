//! `/pontoon.Session/End`: the gRPC call with which a client ends its session (C-ABS-5).
//!
//! It is another spelling of an absorbed `DELETE`. Both messages are empty, so a client needs no generated code.

use super::{LocalResponse, grpc_message};
use http::{HeaderValue, Method, request};
use pontoon_proto::head::{ABSORB, Dialect};

const PATH: &str = "/pontoon.Session/End";

/// An empty, uncompressed gRPC message.
const EMPTY: &[u8] = &[0; 5];

/// Whether a request is that call.
pub(in crate::call) fn is_requested(request: &request::Parts) -> bool {
    request.uri.path() == PATH && Dialect::of(&request.headers) == Dialect::Grpc
}

/// Turns that call into an absorbed `DELETE`. Other requests are unchanged.
pub(in crate::call) fn translate(request: &mut request::Parts) {
    if is_requested(request) {
        request.method = Method::DELETE;
        request
            .headers
            .insert(ABSORB, HeaderValue::from_static("true"));
    }
}

pub(in crate::call) fn response() -> LocalResponse {
    grpc_message(EMPTY)
}
