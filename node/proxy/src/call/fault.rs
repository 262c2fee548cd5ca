//! Renders the node's own errors as responses to clients. This is the only place that turns a row of the `Fault` table into
//! one.
//!
//! Pure. There are three formats (C-ERR): gRPC's trailers-only response, gRPC-Web's, and plain HTTP.

use super::rewrite::{cors, headers};
use bytes::Bytes;
use http::header::{
    CACHE_CONTROL, CONTENT_TYPE, HeaderValue, ORIGIN, RETRY_AFTER, WWW_AUTHENTICATE,
};
use http::{HeaderMap, Method, Response, StatusCode, request};
use pontoon_proto::fault::{Code, Fault, Row};
use pontoon_proto::head::Dialect;
use pontoon_proto::id::RequestId;
use std::fmt::Write as _;

/// The header by which the SDKs of OpenAI and Anthropic decide whether to retry, and the longest wait for which they should, in seconds.
const SHOULD_RETRY: &str = "x-should-retry";
const RETRIED_WITHIN: u32 = 60;

/// The properties of a request that determine the format of the node's own responses.
#[derive(Clone, Debug)]
pub(crate) struct ReplyFormat<'a> {
    pub(super) dialect: Dialect,
    content_type: Option<HeaderValue>,
    head_only: bool,

    /// The page's origin, for CORS.
    origin: Option<HeaderValue>,
    pub(super) body: ErrorBody,
    /// Appended to the error's text.
    pub(super) detail: Option<&'a str>,
}

/// The body of an error for a client that does not use gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorBody {
    Text,
    /// The object that OpenAI's clients parse (C-API-5).
    Json,
}

/// The contents of an error response besides the error's text.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Extras {
    /// The session, if the call was bound to one (C-RSP-1).
    pub session: Option<RequestId>,
    /// The opaque id of an internal error, which is in the log.
    pub log_id: Option<u64>,
}

impl ReplyFormat<'_> {
    /// Extracts the format from a request.
    pub(crate) fn of(request: &request::Parts) -> Self {
        Self {
            dialect: Dialect::of(&request.headers),
            content_type: request.headers.get(CONTENT_TYPE).cloned(),
            head_only: request.method == Method::HEAD,
            origin: request.headers.get(ORIGIN).cloned(),
            body: ErrorBody::Text,
            detail: None,
        }
    }
}

/// Renders an error for a request that has no session and no function yet.
pub(super) fn render_early(
    fault: Fault,
    request: &request::Parts,
    detail: Option<&str>,
) -> Response<Bytes> {
    let format = ReplyFormat {
        detail,
        ..ReplyFormat::of(request)
    };
    render(fault, &format, Extras::default())
}

/// Renders an error. If the body is empty, the headers end the response.
pub(crate) fn render(fault: Fault, format: &ReplyFormat<'_>, extras: Extras) -> Response<Bytes> {
    let row = fault.row();
    let mut text = row.text.to_owned();
    if let Some(detail) = &format.detail {
        let _infallible = write!(text, ": {detail}");
    }
    if let Some(id) = extras.log_id {
        let _infallible = write!(text, " {id:016x}");
    }
    let mut response = match format.dialect {
        Dialect::Grpc => {
            let mut response = Response::new(Bytes::new());
            grpc_status(response.headers_mut(), row.code as u8, &text);
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            response
        }
        Dialect::GrpcWeb => {
            let mut response = Response::new(Bytes::new());
            grpc_status(response.headers_mut(), row.code as u8, &text);
            if let Some(asked_for) = format.content_type.clone() {
                response.headers_mut().insert(CONTENT_TYPE, asked_for);
            }
            response
        }
        Dialect::Plain => {
            let (content_type, body) = match format.body {
                ErrorBody::Text => ("text/plain", text),
                ErrorBody::Json => ("application/json", openai_error(&row, &text)),
            };
            let mut response = Response::new(if format.head_only {
                Bytes::new()
            } else {
                body.into()
            });
            *response.status_mut() =
                StatusCode::from_u16(row.http_status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
            response
        }
    };
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if row.http_status == 401 {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    if let Some(seconds) = row.retry_after {
        headers.insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    if let Some(id) = extras.session {
        headers::for_client(headers, id);
    }
    if format.dialect == Dialect::Plain {
        headers::date(headers);
    }
    cors::allow(headers, format.origin.as_ref());
    // Anthropic's SDKs would otherwise sleep for all that time.
    if row.retry_after > Some(RETRIED_WITHIN) {
        headers.insert(SHOULD_RETRY, HeaderValue::from_static("false"));
        cors::expose_name(headers, SHOULD_RETRY);
    }
    response
}

fn openai_error(row: &Row, message: &str) -> String {
    let kind = match row.http_status {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        429 => "rate_limit_error",
        500.. => "server_error",
        _ => "invalid_request_error",
    };
    serde_json::json!({"error": {"message": message, "type": kind, "param": null, "code": row.label}}).to_string()
}

/// The size limit of trailers, with 32 bytes of overhead per field as in HTTP/2. Equals the maximum of `header_list_bytes`.
const TRAILERS_MAX: usize = 1 << 20;

/// Returns the trailers, or an error status if they exceed the limit, so that the call doesn't appear to have succeeded.
pub(super) fn within_bounds(trailers: HeaderMap) -> HeaderMap {
    let lines = trailers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + 32);
    if lines.sum::<usize>() <= TRAILERS_MAX {
        return trailers;
    }
    let mut error = HeaderMap::new();
    let text = "the worker sent more than 1 MiB of trailers";
    grpc_status(&mut error, Code::ResourceExhausted as u8, text);
    error
}

/// Sets `grpc-status` and `grpc-message`. In the message, `%` and bytes outside of `0x20..=0x7e` are percent-encoded (gRPC
/// over HTTP/2, "Responses").
pub(crate) fn grpc_status(to: &mut HeaderMap, code: u8, message: &str) {
    to.insert("grpc-status", HeaderValue::from(u16::from(code)));
    let message = percent_encoding::utf8_percent_encode(message, pontoon_auth::ESCAPED).to_string();
    if let Ok(message) = HeaderValue::try_from(message) {
        to.insert("grpc-message", message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn format(method: &str, content_type: &str) -> ReplyFormat<'static> {
        let (parts, ()) = Request::builder()
            .method(method)
            .header("content-type", content_type)
            .body(())
            .unwrap()
            .into_parts();
        ReplyFormat::of(&parts)
    }

    fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
        response
            .headers()
            .get(name)
            .unwrap_or_else(|| panic!("{name} is missing"))
            .to_str()
            .unwrap()
    }

    /// An independent copy of the contract's table: text, gRPC code, HTTP status.
    const TABLE: [(Fault, &str, u8, u16); 17] = [
        (
            Fault::NoCredential,
            "no authorization was passed in the metadata",
            16,
            401,
        ),
        (Fault::InvalidCredential, "invalid credential", 16, 401),
        (
            Fault::NotAuthorized,
            "not authorized to invoke function",
            7,
            403,
        ),
        (
            Fault::NoFunctionId,
            "no function-id was passed in the metadata",
            3,
            400,
        ),
        (Fault::MalformedFunctionId, "malformed function-id", 3, 400),
        (
            Fault::MalformedVersionId,
            "malformed function-version-id",
            3,
            400,
        ),
        (Fault::FunctionNotFound, "function not found", 5, 404),
        (Fault::SessionNotFound, "no existing session found", 5, 404),
        (
            Fault::NoWorkerInTime,
            "failed to establish link to worker",
            4,
            504,
        ),
        (Fault::RateExceeded, "exceeded rate limit", 8, 429),
        (Fault::WorkerLost, "worker connection lost", 14, 502),
        (
            Fault::DirectoryUnavailable,
            "session directory unavailable",
            14,
            503,
        ),
        (Fault::Draining, "node is draining", 14, 503),
        (Fault::Internal, "internal error", 13, 500),
        (Fault::NotSupported, "not supported", 12, 501),
        (
            Fault::WorkerSpeaksHttp1,
            "the worker speaks HTTP/1.1 only, and gRPC needs HTTP/2",
            12,
            501,
        ),
        (
            Fault::SeveralRegions,
            "a key with one session needs a function in one region: see `pontoon version set --regions`",
            9,
            400,
        ),
    ];

    #[test]
    fn c_err_every_row_in_every_dialect() {
        for (fault, text, code, status) in TABLE {
            let grpc = render(
                fault,
                &format("POST", "application/grpc+proto"),
                Extras::default(),
            );
            assert_eq!(grpc.status(), 200);
            assert_eq!(header(&grpc, "content-type"), "application/grpc");
            assert_eq!(header(&grpc, "grpc-status"), code.to_string());
            assert_eq!(header(&grpc, "grpc-message"), text);
            assert!(grpc.body().is_empty());

            let web = render(
                fault,
                &format("POST", "application/grpc-web-text+proto"),
                Extras::default(),
            );
            assert_eq!(web.status(), 200);
            assert_eq!(
                header(&web, "content-type"),
                "application/grpc-web-text+proto"
            );
            assert_eq!(header(&web, "grpc-status"), code.to_string());
            assert_eq!(header(&web, "grpc-message"), text);
            assert!(web.body().is_empty());

            let plain = render(fault, &format("GET", "text/html"), Extras::default());
            assert_eq!(plain.status(), status);
            assert_eq!(header(&plain, "content-type"), "text/plain");
            assert_eq!(plain.body(), text);
            assert!(!plain.headers().contains_key("grpc-status"));

            for answer in [grpc, web, plain] {
                assert_eq!(header(&answer, "cache-control"), "no-store");
                assert_eq!(
                    answer.headers().contains_key("www-authenticate"),
                    status == 401
                );
                assert_eq!(
                    answer.headers().contains_key("retry-after"),
                    matches!(fault, Fault::RateExceeded | Fault::DirectoryUnavailable)
                );
                assert!(!answer.headers().contains_key("set-cookie"));
                assert!(!answer.headers().contains_key("nvcf-reqid"));
            }
        }
    }

    #[test]
    fn c_err_1_the_challenge_is_bearer() {
        let answer = render(
            Fault::NoCredential,
            &format("GET", "application/grpc"),
            Extras::default(),
        );
        assert_eq!(header(&answer, "www-authenticate"), "Bearer");
    }

    #[test]
    fn c_rsp_1_error_after_binding_has_the_session_id() {
        let id = "67e55044-10b1-826f-9247-bb680e5fe0c8".parse().unwrap();
        let extras = Extras {
            session: Some(id),
            ..Extras::default()
        };
        for content_type in ["application/grpc", "text/plain"] {
            let answer = render(Fault::WorkerLost, &format("GET", content_type), extras);
            assert_eq!(header(&answer, "nvcf-reqid"), id.to_string());
        }
    }

    #[test]
    fn c_err_13_an_internal_error_has_an_id() {
        let extras = Extras {
            log_id: Some(0xbeef),
            ..Extras::default()
        };
        let answer = render(Fault::Internal, &format("GET", ""), extras);
        assert_eq!(answer.body(), "internal error 000000000000beef");
    }

    #[test]
    fn a_head_request_gets_no_body() {
        let answer = render(Fault::NoCredential, &format("HEAD", ""), Extras::default());
        assert_eq!(answer.status(), 401);
        assert!(answer.body().is_empty());
    }

    #[test]
    fn messages_are_percent_encoded() {
        let mut headers = HeaderMap::new();
        grpc_status(&mut headers, 13, "100% ü\n~");
        assert_eq!(headers["grpc-message"], "100%25 %C3%BC%0A~");
        assert_eq!(headers["grpc-status"], "13");
    }
}
