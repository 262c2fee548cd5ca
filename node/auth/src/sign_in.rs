//! Browser sign-in (C-LNK): the node moves the token of a browser link from the URL into a cookie, which authenticates later
//! requests.

use super::session_token::LINK_PARAMETER;
use bytes::Bytes;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION, REFERRER_POLICY, SET_COOKIE};
use http::{HeaderValue, Response, StatusCode, Uri};
use pontoon_net::clock;
use pontoon_proto::cookies::TOKEN_COOKIE;
use pontoon_proto::fault::Fault;

/// The page for a browser without a valid cookie. It contains nothing of the request.
const PAGE: &str = "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>A valid link is required</title>\n\
    <h1>A valid link is required</h1>\n\
    <p>This browser has no valid link for this application. A link stops working when it expires or is revoked.</p>\n\
    <p>Open your link again, or ask the operator of the application for a new one. Cookies must be enabled.</p>\n</html>\n";

const NO_REFERRER: HeaderValue = HeaderValue::from_static("no-referrer");

/// The token in a link.
pub fn token(uri: &Uri) -> Option<&str> {
    uri.query()?.split('&').find_map(token_in)
}

/// Sets the cookie, and redirects to the URL without the token.
pub fn redirect(uri: &Uri, token: &str, expires_unix: u64) -> Result<Response<Bytes>, Fault> {
    let max_age = expires_unix.saturating_sub(clock::unix_seconds());
    let cookie = format!(
        "{TOKEN_COOKIE}={token}; Path=/; Max-Age={max_age}; Secure; HttpOnly; SameSite=Lax"
    );
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::SEE_OTHER;
    let headers = response.headers_mut();
    for (name, value) in [(SET_COOKIE, cookie), (LOCATION, without_token(uri))] {
        headers.insert(name, value.try_into().map_err(|_| Fault::Internal)?);
    }
    headers.insert(REFERRER_POLICY, NO_REFERRER);
    Ok(response)
}

/// Turns an error response into a page that asks for a valid link.
pub fn explain(response: &mut Response<Bytes>) {
    *response.body_mut() = Bytes::from_static(PAGE.as_bytes());
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/html; charset=utf-8"),
    );
    headers.insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'"),
    );
    headers.insert(REFERRER_POLICY, NO_REFERRER);
}

fn token_in(parameter: &str) -> Option<&str> {
    parameter.strip_prefix(LINK_PARAMETER)?.strip_prefix('=')
}

/// The path and query without the token. Browsers would take a path that begins with `//` or `/\` for another host.
fn without_token(uri: &Uri) -> String {
    let path = uri.path().trim_start_matches(['/', '\\']);
    let kept: Vec<&str> = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|one| token_in(one).is_none())
        .collect();
    if kept.is_empty() {
        format!("/{path}")
    } else {
        format!("/{path}?{}", kept.join("&"))
    }
}
