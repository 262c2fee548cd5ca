//! Sends requests to the CA as to all external servers, and retries an order's requests after transient errors.

use super::Settings;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::{LOCATION, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::external::ExternalServer;
use pontoon_net::tls::dial::Trust;
use pontoon_proto::backoff::Backoff;
use serde_json::Value;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::sleep;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_MAX: usize = 256 << 10;

/// How long one request is retried. Two of these fit into an order's timeout.
const RETRY_FOR: Duration = Duration::from_secs(45);

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// The longest `Retry-After` that is obeyed, in seconds: the period of Let's Encrypt's longest limit.
const RETRY_AFTER_MAX: u64 = 7 * 24 * 60 * 60;

/// The headers of the last response that the library doesn't return with its errors.
#[derive(Clone, Default)]
pub(super) struct Last {
    /// The time in an error's `Retry-After`, in seconds since 1970.
    pub(super) retry_after: Option<u64>,
    pub(super) location: Option<String>,
}

#[derive(Clone)]
pub(super) struct Client {
    trust: Option<Trust>,
    last: Arc<Mutex<Last>>,
}

impl Client {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            trust: settings.trust.clone(),
            last: Arc::default(),
        }
    }

    pub(super) fn last(&self) -> Last {
        self.last.lock().clone()
    }

    /// Gets a JSON document, without a retry. [`Client::last`] then has its `Retry-After`.
    pub(super) async fn get(&self, url: &str) -> Result<Value, String> {
        let request = Request::get(url)
            .header(USER_AGENT, "pontoon")
            .body(Bytes::new());
        let response = self
            .send(request.map_err(|error| format!("{url}: {error}"))?)
            .await?;
        self.last.lock().retry_after = retry_after(response.headers(), clock::unix_seconds());
        if !response.status().is_success() {
            return Err(format!("{url} has returned status {}", response.status()));
        }
        serde_json::from_slice(response.body()).map_err(|_| format!("{url} has not returned JSON"))
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        *self.last.lock() = Last::default();
        let url = request.uri().to_string();
        let server = ExternalServer::parse(&url, false).map_err(|why| format!("{url} {why}"))?;
        let response = server
            .send(request, self.trust.as_ref(), RESPONSE_MAX, REQUEST_TIMEOUT)
            .await?;
        let headers = response.headers();
        *self.last.lock() = Last {
            retry_after: retry_after(headers, clock::unix_seconds())
                .filter(|_| !response.status().is_success()),
            location: headers
                .get(LOCATION)
                .and_then(|url| Some(url.to_str().ok()?.to_owned())),
        };
        Ok(response)
    }

    /// If the CA has used up the nonce of a repeated request, it responds with `badNonce`, and the library signs the request again.
    async fn send_with_retries(&self, request: Request<Bytes>) -> Result<Response<Bytes>, String> {
        let began = clock::now();
        let mut backoff = RETRY;
        loop {
            let result = self.send(request.clone()).await;
            let asked = self.last().retry_after;
            let is_transient = result.as_ref().map_or(true, |response| {
                response.status().is_server_error()
                    || (response.status() == StatusCode::TOO_MANY_REQUESTS && asked.is_some())
            });
            let asked = asked.unwrap_or(0).saturating_sub(clock::unix_seconds());
            let delay = backoff.next_delay().max(Duration::from_secs(asked));
            if !is_transient || began.elapsed() + delay > RETRY_FOR {
                return result;
            }
            sleep(delay).await;
        }
    }
}

/// The time in a `Retry-After` header (RFC 9110 10.2.3).
fn retry_after(headers: &HeaderMap, now: u64) -> Option<u64> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let of_date = || {
        Some(
            httpdate::parse_http_date(text)
                .ok()?
                .duration_since(UNIX_EPOCH)
                .ok()?
                .as_secs(),
        )
    };
    let time = text
        .parse()
        .ok()
        .map(|delay| now.saturating_add(delay))
        .or_else(of_date)?;
    Some(time.min(now + RETRY_AFTER_MAX))
}

pub(super) fn other(text: impl Into<String>) -> Error {
    Error::Other(text.into().into())
}

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let client = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let url = parts.uri.to_string();
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(parts, body.to_bytes());
            let response = client.send_with_retries(request).await.map_err(other)?;
            // A proxy's error page would be reported as invalid JSON.
            if response.status().is_server_error() && !response.body().starts_with(b"{") {
                return Err(other(format!(
                    "{url} has returned status {}",
                    response.status()
                )));
            }
            Ok(response.map(Full::new).into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn o_acm_3_retry_after_is_a_delay_or_a_date_of_at_most_a_week() {
        let at = |text: &str| {
            retry_after(
                &HeaderMap::from_iter([(RETRY_AFTER, text.parse().unwrap())]),
                100,
            )
        };
        assert_eq!(
            ["20", "Thu, 01 Jan 1970 01:00:00 GMT", "99999999999", "soon"].map(at),
            [Some(120), Some(3_600), Some(100 + RETRY_AFTER_MAX), None]
        );
    }

    /// Proves O-ACM-3b.
    #[tokio::test]
    async fn o_acm_3_busy_ca_is_asked_again_unless_it_names_a_late_time() {
        let listener = pontoon_net::socket::listen("test", "127.0.0.1:0")
            .await
            .unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let requests = Arc::new(AtomicUsize::new(0));
        let count = requests.clone();
        pontoon_net::tasks::spawn(pontoon_net::tasks::Kind::Worker, "CA", async move {
            for head in [
                "503 X\r\nretry-after: 1",
                "200 X",
                "429 X\r\nretry-after: 600",
            ] {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                count.fetch_add(1, Ordering::Relaxed);
                let response = format!("HTTP/1.1 {head}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        let client = Client {
            trust: None,
            last: Arc::default(),
        };
        for (status, total) in [(200, 2), (429, 3)] {
            let response = client
                .send_with_retries(Request::get(&url).body(Bytes::new()).unwrap())
                .await;
            assert_eq!(
                (
                    response.unwrap().status().as_u16(),
                    requests.load(Ordering::Relaxed)
                ),
                (status, total)
            );
        }
        assert!(client.last().retry_after > Some(clock::unix_seconds() + 500));
    }
}
