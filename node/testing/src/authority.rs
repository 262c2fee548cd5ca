//! A mock of an external authorization service on loopback: `nvcf.Proxy`, with credentials that the test defines.

use crate::FailureMode;
use pontoon_net::socket;
use pontoon_net::tls::accept::{self, ClientAuth, Port};
use pontoon_proto::nvcf::proxy_auth_response::FunctionVersion;
use pontoon_proto::nvcf::proxy_server::{Proxy, ProxyServer};
use pontoon_proto::nvcf::{ProxyAuthRequest, ProxyAuthResponse};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use tokio::sync::watch;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};

/// A mock authorization service that runs until the process ends.
pub struct AuthorityServer {
    /// The URL of the service.
    pub url: String,
    state: Arc<State>,
}

/// The account and subject of a credential's holder, or the status code that rejects it.
type Holder = Result<(String, String), Code>;

struct State {
    /// The bearer token that callers must present.
    token: Mutex<String>,
    credentials: Mutex<BTreeMap<String, Holder>>,
    /// The versions that every credential may call.
    versions: Mutex<Vec<String>>,
    mood: watch::Sender<FailureMode>,
    asked: Mutex<Vec<ProxyAuthRequest>>,
}

struct Service(Arc<State>);

impl AuthorityServer {
    /// Starts a service that requires this bearer token.
    pub fn start(token: &str) -> Self {
        let state = Arc::new(State {
            token: Mutex::new(token.to_owned()),
            credentials: Mutex::default(),
            versions: Mutex::default(),
            mood: watch::Sender::new(FailureMode::Well),
            asked: Mutex::default(),
        });
        let (tell, told) = mpsc::sync_channel(1);
        let service = Service(Arc::clone(&state));
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                let listener = socket::listen("an authority", "127.0.0.1:0").await.unwrap();
                tell.send(listener.local_addr().unwrap()).unwrap();
                let port = Port::new("authority", None, ClientAuth::None);
                let server = Server::builder().add_service(ProxyServer::new(service));
                server
                    .serve_with_incoming(accept::incoming(listener, port))
                    .await
                    .unwrap();
            });
        });
        Self {
            url: format!("http://{}", told.recv().unwrap()),
            state,
        }
    }

    /// Registers a credential with its account and subject, or with the status code that rejects it.
    pub fn know(&self, credential: &str, holder: Result<(&str, &str), Code>) {
        let holder = holder.map(|(account, subject)| (account.to_owned(), subject.to_owned()));
        let mut credentials = self.state.credentials.lock().unwrap();
        credentials.insert(credential.to_owned(), holder);
    }

    /// Allows every credential to call these versions, and no others.
    pub fn allow(&self, versions: &[&str]) {
        let versions = versions.iter().map(|version| (*version).to_owned());
        *self.state.versions.lock().unwrap() = versions.collect();
    }

    /// Changes the bearer token that callers must present.
    pub fn set_token(&self, token: &str) {
        *self.state.token.lock().unwrap() = token.to_owned();
    }

    /// Sets the failure mode. While it is down, the service responds with UNAVAILABLE.
    pub fn set(&self, mood: FailureMode) {
        self.state.mood.send_replace(mood);
    }

    /// The authenticated requests that it has received.
    pub fn asked(&self) -> Vec<ProxyAuthRequest> {
        self.state.asked.lock().unwrap().clone()
    }
}

#[tonic::async_trait]
impl Proxy for Service {
    async fn auth_stateful_work(
        &self,
        request: Request<ProxyAuthRequest>,
    ) -> Result<Response<ProxyAuthResponse>, Status> {
        let state = &self.0;
        let mut mood = state.mood.subscribe();
        let mood = *mood
            .wait_for(|mood| *mood != FailureMode::Silent)
            .await
            .unwrap();
        if mood == FailureMode::Down {
            return Err(Status::unavailable("down"));
        }
        let shown = request.metadata().get("authorization");
        let wanted = format!("Bearer {}", state.token.lock().unwrap());
        if shown.is_none_or(|shown| shown.as_bytes() != wanted.as_bytes()) {
            return Err(Status::unauthenticated("missing token"));
        }
        let request = request.into_inner();
        state.asked.lock().unwrap().push(request.clone());
        let credentials = state.credentials.lock().unwrap();
        let known = credentials
            .get(&request.client_authorization_token)
            .cloned();
        let (account, subject) = known
            .unwrap_or(Err(Code::Unauthenticated))
            .map_err(|code| Status::new(code, request.client_authorization_token.clone()))?;
        let versions = state.versions.lock().unwrap().clone();
        let wanted = |version: &String| {
            let named = request.function_version_id.as_ref();
            named.is_none_or(|named| named == version)
        };
        let versions: Vec<_> = versions
            .into_iter()
            .filter(wanted)
            .map(|version| FunctionVersion {
                function_version_id: version,
                ..FunctionVersion::default()
            })
            .collect();
        if versions.is_empty() {
            return Err(Status::not_found("no such version"));
        }
        Ok(Response::new(ProxyAuthResponse {
            function_id: request.function_id,
            function_versions: versions,
            client_auth_subject: subject,
            client_nca_id: account,
        }))
    }
}
