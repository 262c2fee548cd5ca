//! The conformance suite's HTTP client. It sends requests exactly as specified, and exposes every part of the response.
//!
//! [`TestRequest`] is a request, [`Reply`] a complete response, and [`Conn`] a connection. [`h2`] and [`h1`] are the transports.

mod h1;
pub mod h2;

use crate::conformance::target::{CheckResult, HttpVersion, Target};
use http::HeaderMap;
use std::time::Duration;

/// The timeout of each step of an exchange. Longer than every timeout in the contract.
pub const WITHIN: Duration = Duration::from_secs(40);

/// A request.
#[derive(Clone, Debug)]
pub struct TestRequest {
    pub method: String,
    pub path: String,
    pub authority: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
    pub trailers: Vec<(String, String)>,
}

impl TestRequest {
    /// A request without headers or body.
    pub fn new(method: &str, path: &str) -> TestRequest {
        TestRequest {
            method: method.to_owned(),
            path: path.to_owned(),
            authority: "conformance.test".to_owned(),
            headers: Vec::new(),
            body: Vec::new(),
            trailers: Vec::new(),
        }
    }

    /// Appends a header.
    pub fn with(mut self, name: &str, value: &str) -> TestRequest {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Removes all headers of this name.
    pub fn without(mut self, name: &str) -> TestRequest {
        self.headers.retain(|(own, _)| own != name);
        self
    }

    /// Adds the headers of a gRPC call.
    pub fn grpc(self) -> TestRequest {
        self.with("content-type", "application/grpc")
            .with("te", "trailers")
    }

    /// Sets the body.
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> TestRequest {
        self.body = body.into();
        self
    }

    /// Appends a trailer.
    pub fn trailer(mut self, name: &str, value: &str) -> TestRequest {
        self.trailers.push((name.to_owned(), value.to_owned()));
        self
    }
}

/// A complete response.
#[derive(Clone, Debug, Default)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
    pub trailers: Option<HeaderMap>,
    /// The stream ended with the headers. Over HTTP/1.1: no body or trailers followed.
    pub ended_with_headers: bool,
    /// The preceding 1xx responses.
    pub early: Vec<(u16, HeaderMap)>,
}

impl Reply {
    /// All values of a header.
    pub fn all(&self, name: &str) -> Vec<String> {
        let values = self.headers.get_all(name).iter();
        values
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
            .collect()
    }

    /// The values of `set-cookie`, without the cookie of one function and owner (C-RID-7).
    pub fn common_cookies(&self) -> Vec<String> {
        let mut cookies = self.all("set-cookie");
        cookies.retain(|cookie| !cookie.starts_with("nvcf-request-id-"));
        cookies
    }

    /// The first value of a header, or an empty string if it is missing.
    pub fn header(&self, name: &str) -> String {
        self.all(name).into_iter().next().unwrap_or_default()
    }

    /// A header, or else a trailer, of this name.
    pub fn meta(&self, name: &str) -> String {
        let trailer = self
            .trailers
            .as_ref()
            .and_then(|trailers| trailers.get(name));
        let trailer = trailer.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        let header = self.headers.contains_key(name).then(|| self.header(name));
        header.or(trailer).unwrap_or_default()
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The session's id.
    pub fn session(&self) -> Result<String, String> {
        match self.all("nvcf-reqid").as_slice() {
            [id] if !id.is_empty() => Ok(id.clone()),
            other => Err(format!(
                "one nvcf-reqid was expected, there are {other:?}: {self:?}"
            )),
        }
    }

    /// The report of the echo worker.
    pub fn report(&self) -> Result<Report, String> {
        let body = match self.body.first() {
            Some(0) => self.body.get(5..).unwrap_or_default(),
            _ => &self.body,
        };
        let value = serde_json::from_slice(body);
        value
            .map(Report)
            .map_err(|error| format!("no report of the worker ({error}): {self:?}"))
    }

    /// Checks that this is an error response in the plain HTTP format.
    pub fn refuses(&self, status: u16, text: &str) -> CheckResult {
        let said = self.text();
        if self.status == status && said.starts_with(text) {
            return Ok(());
        }
        Err(format!("{status} {text:?} was expected: {self:?}"))
    }

    /// Checks that this is an error response in the gRPC format: trailers-only, or its HTTP/1.1 equivalent.
    pub fn fails(&self, code: u8, text: &str) -> CheckResult {
        let message = percent_decoded(&self.header("grpc-message"));
        let same = self.header("grpc-status") == code.to_string() && message.starts_with(text);
        if same && self.status == 200 && self.ended_with_headers && self.body.is_empty() {
            return Ok(());
        }
        Err(format!(
            "trailers only, {code} {text:?} were expected: {self:?}"
        ))
    }
}

/// The echo worker's description of the request that it received.
#[derive(Clone, Debug)]
pub struct Report(pub serde_json::Value);

impl Report {
    /// All values of a header.
    pub fn all(&self, name: &str) -> Vec<String> {
        let pairs = self.0["headers"].as_array().into_iter().flatten();
        let found = pairs.filter(|pair| pair[0] == name);
        found
            .filter_map(|pair| pair[1].as_str().map(str::to_owned))
            .collect()
    }

    /// One text field.
    pub fn text(&self, field: &str) -> String {
        self.0[field].as_str().unwrap_or_default().to_owned()
    }
}

/// Decodes `%XX` escapes.
pub fn percent_decoded(text: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((&first, more)) = rest.split_first() {
        let code = more.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        match code.and_then(|two| u8::from_str_radix(two, 16).ok()) {
            Some(byte) if first == b'%' => {
                bytes.push(byte);
                rest = &more[2..];
            }
            _ => {
                bytes.push(first);
                rest = more;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// One connection.
pub enum Conn {
    H2(h2::Conn),
    H1(h1::Conn),
}

impl Conn {
    /// Connects to the target, with the target's HTTP version.
    pub async fn open(target: &Target) -> Result<Conn, String> {
        Ok(match target.wire {
            HttpVersion::H2 => Conn::H2(h2::Conn::open(&target.address).await?),
            HttpVersion::H1 => Conn::H1(h1::Conn::open(&target.address).await?),
        })
    }

    /// Sends a request and reads the whole response, with a timeout.
    pub async fn ask(&mut self, ask: &TestRequest) -> Result<Reply, String> {
        let exchange = async {
            match self {
                Conn::H2(conn) => conn.ask(ask).await,
                Conn::H1(conn) => conn.ask(ask).await,
            }
        };
        let answer = tokio::time::timeout(WITHIN, exchange).await;
        answer.map_err(|_| format!("no answer within {WITHIN:?} to {} {}", ask.method, ask.path))?
    }
}

/// Sends one request on a new connection.
pub async fn ask(target: &Target, ask: &TestRequest) -> Result<Reply, String> {
    Conn::open(target).await?.ask(ask).await
}
