//! Handles CORS, the cross-origin requests of browsers (C-COR; the Fetch standard, "CORS protocol").
//!
//! Pure. A worker's own CORS headers are kept. If they let a page read the response, the session's id is exposed too.

use super::headers;
use bytes::Bytes;
use http::HeaderName;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, CACHE_CONTROL, ORIGIN, VARY,
};
use http::{HeaderMap, HeaderValue, Method, Response, request};
use pontoon_proto::head::REQUEST_ID;

/// The methods that a page of another origin may use.
const METHODS: [&str; 6] = ["HEAD", "GET", "POST", "PUT", "PATCH", "DELETE"];

/// The headers of the node's own responses that a page may read.
const OURS: &str = "nvcf-reqid, grpc-status, grpc-message";

/// Responds to a preflight request, for which browsers send no credential (C-COR-1).
pub(crate) fn preflight(request: &request::Parts) -> Option<Response<Bytes>> {
    if request.method != Method::OPTIONS {
        return None;
    }
    // Without a requested method, it is an ordinary OPTIONS request.
    let asked = request.headers.get(ACCESS_CONTROL_REQUEST_METHOD);
    let asked = asked.filter(|asked| !asked.is_empty())?;
    let mut response = Response::new(Bytes::new());
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        VARY,
        HeaderValue::from_static(
            "Origin, Access-Control-Request-Method, Access-Control-Request-Headers",
        ),
    );
    let known = METHODS.iter().any(|method| asked == method);
    if let Some(origin) = request.headers.get(ORIGIN)
        && known
    {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, asked.clone());
        if let Some(names) = request.headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        headers.insert(
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("3600"));
    }
    Some(response)
}

/// Lets a page of this origin read one of the node's own responses (C-COR-2).
pub(crate) fn allow(headers: &mut HeaderMap, origin: Option<&HeaderValue>) {
    let Some(origin) = origin else { return };
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    headers.insert(
        ACCESS_CONTROL_ALLOW_CREDENTIALS,
        HeaderValue::from_static("true"),
    );
    headers.insert(
        ACCESS_CONTROL_EXPOSE_HEADERS,
        HeaderValue::from_static(OURS),
    );
    headers.append(VARY, HeaderValue::from_static("Origin"));
}

/// Lets a page that sent a session token read the response of a worker that knows nothing of CORS (C-COR-4). Requests with
/// cookies stay unreadable.
pub(crate) fn allow_by_default(headers: &mut HeaderMap, origin: &HeaderValue) {
    let is_cors = |name: &HeaderName| name.as_str().starts_with("access-control-");
    if !headers.keys().any(is_cors) {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
        headers.append(VARY, HeaderValue::from_static("Origin"));
    }
}

/// Lets the page of this origin read a gRPC response that was translated to gRPC-Web, with all its metadata (C-COR-3). A gRPC
/// worker knows nothing of CORS; one that names an origin itself keeps that choice.
pub(crate) fn allow_translated(headers: &mut HeaderMap, origin: Option<&HeaderValue>) {
    if origin.is_none() {
        return;
    }
    // Browsers ignore `*` here for requests with credentials.
    let names = headers.keys().map(HeaderName::as_str);
    let names = names.filter(|name| !name.starts_with("access-control-") && *name != "set-cookie");
    let exposed = names
        .filter(|name| !OURS.split(", ").any(|ours| ours == *name))
        .fold(OURS.to_owned(), |all, name| all + ", " + name);
    if !headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        allow(headers, origin);
    }
    if let Ok(exposed) = HeaderValue::try_from(exposed) {
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    }
}

/// Exposes the session id header of a worker's response (C-COR-2).
pub(crate) fn expose(headers: &mut HeaderMap) {
    expose_name(headers, REQUEST_ID);
}

/// Lets a page read a header, if it may read the response.
pub(crate) fn expose_name(headers: &mut HeaderMap, name: &str) {
    if !headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN) {
        return;
    }
    let ours = name.as_bytes();
    if headers::items(headers, &ACCESS_CONTROL_EXPOSE_HEADERS)
        .any(|name| name.eq_ignore_ascii_case(ours))
    {
        return;
    }
    let all = headers.get_all(ACCESS_CONTROL_EXPOSE_HEADERS);
    let mut names: Vec<u8> = Vec::new();
    for value in all {
        names.extend_from_slice(value.as_bytes());
        names.extend_from_slice(b", ");
    }
    names.extend_from_slice(ours);
    if let Ok(names) = HeaderValue::from_bytes(&names) {
        headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, names);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn request(method: &str, headers: &[(&str, &str)]) -> request::Parts {
        let mut builder = Request::builder().method(method).uri("http://node/x");
        for (name, value) in headers {
            builder = builder.header(*name, *value);
        }
        builder.body(()).unwrap().into_parts().0
    }

    #[test]
    fn c_cor_1_preflight_echoes_origin_method_and_headers() {
        let headers = [
            ("origin", "https://page.test"),
            ("access-control-request-method", "POST"),
            (
                "access-control-request-headers",
                "authorization,function-id",
            ),
        ];
        let answer = preflight(&request("OPTIONS", &headers)).unwrap();
        assert_eq!(answer.status(), 200);
        for (name, value) in [
            ("access-control-allow-origin", "https://page.test"),
            ("access-control-allow-methods", "POST"),
            ("access-control-allow-headers", "authorization,function-id"),
            ("access-control-allow-credentials", "true"),
            ("access-control-max-age", "3600"),
            (
                "vary",
                "Origin, Access-Control-Request-Method, Access-Control-Request-Headers",
            ),
        ] {
            assert_eq!(answer.headers()[name], value, "{name}");
        }
    }

    #[test]
    fn c_cor_1_missing_origin_or_unknown_method_gets_only_vary() {
        for headers in [
            vec![("access-control-request-method", "POST")],
            vec![
                ("origin", "https://page.test"),
                ("access-control-request-method", "TRACE"),
            ],
        ] {
            let answer = preflight(&request("OPTIONS", &headers)).unwrap();
            assert_eq!(answer.status(), 200);
            assert!(answer.headers().contains_key("vary"));
            let cors = |name: &http::HeaderName| name.as_str().starts_with("access-control");
            assert!(!answer.headers().keys().any(cors));
        }
        assert!(preflight(&request("OPTIONS", &[("origin", "https://page.test")])).is_none());
        assert!(preflight(&request("GET", &[("access-control-request-method", "GET")])).is_none());
    }

    /// Proves C-COR-2b.
    #[test]
    fn c_cor_2_id_is_exposed_only_if_the_worker_allows_the_origin() {
        let mut headers = HeaderMap::new();
        expose(&mut headers);
        assert!(headers.is_empty());
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
        expose(&mut headers);
        assert_eq!(headers[ACCESS_CONTROL_EXPOSE_HEADERS], "nvcf-reqid");
        expose(&mut headers);
        assert_eq!(headers[ACCESS_CONTROL_EXPOSE_HEADERS], "nvcf-reqid");
        headers.insert(
            ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("x-theirs"),
        );
        expose(&mut headers);
        assert_eq!(
            headers[ACCESS_CONTROL_EXPOSE_HEADERS],
            "x-theirs, nvcf-reqid"
        );
    }
}
