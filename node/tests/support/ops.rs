//! A minimal HTTP/1.1 client for ops ports, and lookups in their metrics.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

/// The read timeout for a response.
const WITHIN: Duration = Duration::from_secs(5);

/// Sends a raw request, and reads until the server closes the connection. Returns `None` on any I/O error.
pub fn exchange(address: &str, head: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(WITHIN)).ok()?;
    stream.write_all(head.as_bytes()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    Some(answer)
}

/// The status and body of a GET. Returns `None` if the server doesn't respond.
pub fn page(address: &str, path: &str) -> Option<(u16, String)> {
    let head = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    let answer = exchange(address, &head)?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.split(' ').nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// The value of a series in a metrics page, or 0 if it is missing.
pub fn value(page: &str, name: &str) -> f64 {
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.map_or(0.0, |value| value.parse().expect("a number"))
}

/// Fetches the value of a series from an ops port. Returns 0 if it is missing or the process doesn't respond.
pub fn series(ops: &str, name: &str) -> f64 {
    let (_, page) = page(ops, "/metrics").unwrap_or_default();
    value(&page, name)
}
