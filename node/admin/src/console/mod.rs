//! The web console: a live, read-only page that shows the cluster (contract O-CON-1).
//!
//! The page, its style and its scripts are beside this file, and embedded in the binary. They fetch JSON: [`snapshot`] has
//! the cluster's state with its [`findings`], [`graphs`] the calls of the last hour, [`recent`] recent events, `calls` the
//! selected calls, and `explain` the history of one session. Each response has a size limit, whatever the cluster's size. [`access`] controls
//! access.

mod access;
mod findings;
mod graphs;
mod recent;
mod snapshot;

use access::{AccessDecision, AccessPolicy};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use graphs::Graphs;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri, header, request};
use http_body_util::Full;
use pontoon_proto::admin as pb;
use recent::RecentEvents;
use serde::Serialize;
use snapshot::ClusterSnapshot;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::{Code, Status};

/// The static files: path, content type and body.
const FILES: [(&str, &str, &str); 8] = [
    ("/", "text/html; charset=utf-8", include_str!("page.html")),
    (
        "/console/page.css",
        "text/css; charset=utf-8",
        include_str!("page.css"),
    ),
    (
        "/console/page.js",
        "text/javascript; charset=utf-8",
        include_str!("page.js"),
    ),
    (
        "/console/graphs.mjs",
        "text/javascript; charset=utf-8",
        include_str!("graphs.mjs"),
    ),
    (
        "/console/tables.mjs",
        "text/javascript; charset=utf-8",
        include_str!("tables.mjs"),
    ),
    (
        "/console/search.mjs",
        "text/javascript; charset=utf-8",
        include_str!("search.mjs"),
    ),
    (
        "/console/sources.mjs",
        "text/javascript; charset=utf-8",
        include_str!("sources.mjs"),
    ),
    (
        "/console/icon.svg",
        "image/svg+xml",
        include_str!("icon.svg"),
    ),
];

/// The Content Security Policy: no external resources, no inline code, and no framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// How long a snapshot is cached. It is taken at most once in this time, however many viewers there are.
const FRESH: Duration = Duration::from_secs(1);

/// The same for recent events and graphs, which need a request to every node.
const LATELY_FRESH: Duration = Duration::from_secs(5);

/// The console of one node.
pub struct Console {
    admin: crate::Context,
    access: AccessPolicy,
    snapshot: Shared<ClusterSnapshot>,
    /// This and the graphs are cached with their search.
    recent: Shared<(String, RecentEvents)>,
    graphs: Shared<(String, Graphs)>,
}

/// A cached response that all viewers share. Concurrent requests wait while it is computed.
type Shared<T> = Mutex<Option<(Instant, Arc<T>)>>;

impl Console {
    /// The cluster's findings, for the metrics.
    pub fn findings(&self) -> Option<Vec<pontoon_findings::Finding>> {
        Some(self.admin.seen().ok()?.findings(None))
    }

    /// Creates a console that shows the admin API's data. It requires a token unless the node is `on_loopback`, without
    /// TLS.
    pub fn new(admin: crate::Context, on_loopback: bool) -> Self {
        let access = AccessPolicy {
            has_tls: admin.peers.tls().is_some(),
            is_open: on_loopback,
        };
        Self {
            admin,
            access,
            snapshot: Mutex::default(),
            recent: Mutex::default(),
            graphs: Mutex::default(),
        }
    }

    /// Whether this path is the console's.
    pub fn has(path: &str) -> bool {
        path == "/" || path.starts_with("/console/")
    }

    /// Handles a request. `secure` is whether it came over TLS.
    pub fn respond<'a>(
        &'a self,
        head: &'a request::Parts,
        secure: bool,
    ) -> BoxFuture<'a, Response<Full<Bytes>>> {
        Box::pin(self.route(head, secure))
    }

    async fn route(&self, head: &request::Parts, secure: bool) -> Response<Full<Bytes>> {
        if !matches!(head.method, Method::GET | Method::HEAD) {
            let mut response = text(
                StatusCode::METHOD_NOT_ALLOWED,
                "only GET and HEAD are allowed",
            );
            set(&mut response, header::ALLOW, "GET, HEAD");
            return response;
        }
        let host = head.headers.get(header::HOST);
        let host = host.and_then(|host| host.to_str().ok()).unwrap_or_default();
        match self.access.decide(host, secure) {
            AccessDecision::Allow => {}
            AccessDecision::RejectHost => {
                return text(
                    StatusCode::MISDIRECTED_REQUEST,
                    "this console accepts only local requests: open it as http://localhost",
                );
            }
            AccessDecision::RequireTls => {
                let mut response =
                    text(StatusCode::TEMPORARY_REDIRECT, "the console is at https://");
                set(
                    &mut response,
                    header::LOCATION,
                    &format!("https://{host}{}", head.uri),
                );
                return response;
            }
            AccessDecision::RequireToken => {
                if let Err(status) = self.admit(&head.headers).await {
                    // A challenge would make the browser prompt at each refresh, and hide the reason from the page.
                    let is_refresh = head.headers.contains_key(header::AUTHORIZATION)
                        && FILES.iter().all(|(path, ..)| *path != head.uri.path());
                    let mut response = refusal(&status);
                    if is_refresh {
                        response.headers_mut().remove(header::WWW_AUTHENTICATE);
                    }
                    return response;
                }
            }
        }
        let path = head.uri.path();
        if let Some((_, kind, body)) = FILES.iter().find(|(known, ..)| *known == path) {
            return answer(StatusCode::OK, kind, Bytes::from_static(body.as_bytes()));
        }
        let asked = query(&head.uri);
        let asked = |key| asked.get(key).map_or("", String::as_str);
        let search = asked("q");
        match path {
            "/console/look" => {
                let snapshot = shared(&self.snapshot, FRESH, async {
                    ClusterSnapshot::at(&self.admin)
                })
                .await;
                snapshot.map_or_else(
                    |status| failure(&status),
                    |snapshot| json(&snapshot.page(&self.admin, &self.admin.search(search))),
                )
            }
            "/console/graphs" => self
                .graphs(search)
                .await
                .map_or_else(|status| failure(&status), |graphs| json(&graphs.1)),
            "/console/lately" => {
                let gather = async {
                    Ok((
                        search.to_owned(),
                        RecentEvents::gather(&self.admin, search).await?,
                    ))
                };
                let recent = shared_by_search(&self.recent, search, gather).await;
                recent.map_or_else(|status| failure(&status), |recent| json(&recent.1))
            }
            "/console/calls" => {
                let request = pb::ListCallsRequest {
                    slower_ms: asked("slower_ms").parse().unwrap_or(0),
                    results: asked("results")
                        .split_terminator(',')
                        .map(str::to_owned)
                        .collect(),
                    limit: recent::ROWS,
                    includes_open: true,
                    ..Default::default()
                };
                let calls = self
                    .admin
                    .search_calls(&request, Some(self.admin.search_with_history(search).await))
                    .await;
                calls.map_or_else(|status| failure(&status), |calls| json(&calls))
            }
            "/console/explain" => {
                let told = self.admin.explain_session(asked("id").trim()).await;
                told.map_or_else(|status| failure(&status), |told| json(&told))
            }
            _ => text(StatusCode::NOT_FOUND, "not found"),
        }
    }

    async fn graphs(&self, search: &str) -> Result<Arc<(String, Graphs)>, Status> {
        let gather = async {
            let functions = shared(&self.snapshot, FRESH, async {
                ClusterSnapshot::at(&self.admin)
            })
            .await?
            .function_ids(&self.admin.search(search));
            Ok((
                search.to_owned(),
                Graphs::gather(&self.admin, &functions).await,
            ))
        };
        shared_by_search(&self.graphs, search, gather).await
    }

    /// Authenticates a viewer's token: a Bearer token, as in the admin API, or the password of HTTP Basic, which
    /// browsers keep for this port only. A cookie would also be sent to the host's other ports, and so to workers.
    async fn admit(&self, headers: &HeaderMap) -> Result<(), Status> {
        let shown = headers.get(header::AUTHORIZATION);
        let shown = shown.and_then(|value| value.to_str().ok());
        let (scheme, value) = shown
            .and_then(|shown| shown.split_once(' '))
            .ok_or_else(|| Status::unauthenticated(""))?;
        let value = value.trim();
        let token = if scheme.eq_ignore_ascii_case("basic") {
            BASE64_STANDARD
                .decode(value)
                .ok()
                .and_then(|pair| String::from_utf8(pair).ok())
                .and_then(|pair| Some(pair.split_once(':')?.1.trim().to_owned()))
                .unwrap_or_default()
        } else {
            value.to_owned()
        };
        self.admin.admit_viewer(&token).await
    }
}

/// Returns the cached value if it is younger than `fresh`, and otherwise computes a new one.
async fn shared<T>(
    last: &Shared<T>,
    fresh: Duration,
    make: impl Future<Output = Result<T, Status>>,
) -> Result<Arc<T>, Status> {
    let mut last = last.lock().await;
    if let Some((made, answer)) = &*last
        && made.elapsed() < fresh
    {
        return Ok(Arc::clone(answer));
    }
    let answer = Arc::new(make.await?);
    *last = Some((pontoon_net::clock::now(), Arc::clone(&answer)));
    Ok(answer)
}

/// As [`shared`], for a value that depends on a search. Another viewer's search replaces it.
async fn shared_by_search<T>(
    last: &Shared<(String, T)>,
    search: &str,
    make: impl Future<Output = Result<(String, T), Status>>,
) -> Result<Arc<(String, T)>, Status> {
    let mut last = last.lock().await;
    if let Some((_, known)) = last
        .as_ref()
        .filter(|(made, known)| made.elapsed() < LATELY_FRESH && known.0 == search)
    {
        return Ok(Arc::clone(known));
    }
    let made = Arc::new(make.await?);
    *last = Some((pontoon_net::clock::now(), Arc::clone(&made)));
    Ok(made)
}

fn query(uri: &Uri) -> HashMap<String, String> {
    let query = uri.query().unwrap_or_default();
    form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect()
}

/// The 401 response that asks for a token. Its body says how to get one.
fn refusal(status: &Status) -> Response<Full<Bytes>> {
    if !matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied
    ) {
        return failure(status);
    }
    let why = match status.message() {
        "" => String::new(),
        why => format!("{why}\n\n"),
    };
    let mut response = text(
        StatusCode::UNAUTHORIZED,
        &format!(
            "{why}The console requires a viewer token: reload this page, and enter the token as the password, with any user \
             name.\n\nAn administrator creates one with: pontoon key create --kind viewer --subject NAME"
        ),
    );
    set(
        &mut response,
        header::WWW_AUTHENTICATE,
        "Basic realm=\"Pontoon: any user name, and a viewer token as the password\", charset=\"UTF-8\"",
    );
    response
}

fn failure(status: &Status) -> Response<Full<Bytes>> {
    let code = match status.code() {
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    text(code, status.message())
}

fn json<T: Serialize>(record: &T) -> Response<Full<Bytes>> {
    match serde_json::to_vec(record) {
        Ok(body) => answer(StatusCode::OK, "application/json", body.into()),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

fn text(status: StatusCode, text: &str) -> Response<Full<Bytes>> {
    let body = format!("{text}\n").into();
    answer(status, "text/plain; charset=utf-8", body)
}

fn answer(status: StatusCode, kind: &str, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    for (name, value) in [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
    ] {
        set(&mut response, name, value);
    }
    response
}

/// Sets a header, unless the value is invalid.
fn set(response: &mut Response<Full<Bytes>>, name: header::HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}
