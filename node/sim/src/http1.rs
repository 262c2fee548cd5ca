//! A minimal HTTP/1.1 client for simulated processes, with a new connection for each request. Also reads values from metrics
//! pages.

use crate::machine::Process;
use crate::secs;
use bytes::Bytes;
use http::{Request, Response};
use pontoon_net::http1::{self, Read};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// The timeout of a GET request to an ops port.
const PAGE_TIMEOUT: Duration = secs(2);

pub(crate) async fn send(
    from: &Process,
    to: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<Response<Bytes>> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", to.to_string());
    let request = headers.iter().fold(request, |request, (name, value)| {
        request.header(*name, *value)
    });
    let request = request
        .body(body.to_owned().into())
        .expect("a valid request");
    http1::send(from.dial(to).await?, request, Read::Body(usize::MAX)).await
}

/// The status and the body of a page.
pub(crate) async fn get(from: &Process, to: SocketAddr, path: &str) -> Option<(u16, String)> {
    let response = timeout(PAGE_TIMEOUT, send(from, to, "GET", path, &[], ""))
        .await
        .ok()?
        .ok()?;
    Some((
        response.status().as_u16(),
        String::from_utf8_lossy(response.body()).into_owned(),
    ))
}

/// The value of a series on `/metrics`; 0 if it is missing.
pub(crate) async fn metric(from: &Process, ops: SocketAddr, series: &str) -> f64 {
    let (_, page) = get(from, ops, "/metrics")
        .await
        .expect("the ops port responds");
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.map_or(0.0, |value| value.parse().expect("a number"))
}
