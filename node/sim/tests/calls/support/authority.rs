//! A mock of the external authorization service (the *authority*): the gRPC service `nvcf.Proxy`.

use super::server;
use parking_lot::Mutex;
use pontoon_proto::nvcf::proxy_auth_response::FunctionVersion;
use pontoon_proto::nvcf::proxy_server::{Proxy, ProxyServer};
use pontoon_proto::nvcf::{ProxyAuthRequest, ProxyAuthResponse};
use pontoon_sim::{Cluster, Machine};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tonic::codegen::Service as _;
use tonic::{Code, Request, Response, Status};

/// Authorizes a known credential for whichever version a call names. Clones share their state.
#[derive(Clone)]
pub struct Authority {
    pub machine: Machine,
    credential_file: PathBuf,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The token that nodes must send.
    token: String,
    /// The version that it approves for a call that names none.
    version: String,
    /// The account and the subject of each credential, or the code that rejects it.
    credentials: BTreeMap<String, Result<(String, String), Code>>,
    is_unavailable: bool,
}

impl Authority {
    /// The nodes' initial token.
    pub const TOKEN: &str = "the-nodes-own-token";

    /// Starts it, and configures the nodes of a cluster that has not started yet.
    pub fn start(cluster: &Cluster) -> Authority {
        let authority = Authority {
            machine: cluster.sim().machine("authority", ""),
            credential_file: cluster.sim().directory().join("authority-token"),
            state: Arc::default(),
        };
        authority.expect_token(Self::TOKEN);
        authority.write_credential_file(&format!("{}\n", Self::TOKEN));
        let service = ProxyServer::new(authority.clone());
        server::serve(
            &authority.machine,
            "authority",
            authority.machine.address(80),
            move |request| service.clone().call(request.map(tonic::body::Body::new)),
        );
        cluster
            .set(
                "authority.endpoint",
                format!("http://{}", authority.machine.ip()),
            )
            .set(
                "authority.credential_file",
                &*authority.credential_file.to_string_lossy(),
            );
        authority
    }

    pub fn expect_token(&self, token: &str) {
        self.state.lock().token = token.to_owned();
    }

    /// Replaces the file from which nodes read their token.
    pub fn write_credential_file(&self, content: &str) {
        std::fs::write(&self.credential_file, content).expect("a writable directory");
    }

    pub fn accept(&self, credential: &str, account: &str, subject: &str) {
        let holder = Ok((account.to_owned(), subject.to_owned()));
        self.state
            .lock()
            .credentials
            .insert(credential.to_owned(), holder);
    }

    pub fn reject(&self, credential: &str, code: Code) {
        self.state
            .lock()
            .credentials
            .insert(credential.to_owned(), Err(code));
    }

    /// Sets whether it responds with `UNAVAILABLE`.
    pub fn set_default_version(&self, version: &str) {
        version.clone_into(&mut self.state.lock().version);
    }

    pub fn set_unavailable(&self, unavailable: bool) {
        self.state.lock().is_unavailable = unavailable;
    }
}

#[tonic::async_trait]
impl Proxy for Authority {
    async fn auth_stateful_work(
        &self,
        request: Request<ProxyAuthRequest>,
    ) -> Result<Response<ProxyAuthResponse>, Status> {
        let state = self.state.lock();
        if state.is_unavailable {
            return Err(Status::unavailable("down"));
        }
        let expected = format!("Bearer {}", state.token);
        let sent = request.metadata().get("authorization");
        if sent.is_none_or(|sent| sent.as_bytes() != expected.as_bytes()) {
            return Err(Status::unauthenticated("missing token"));
        }
        let request = request.into_inner();
        let credential = request.client_authorization_token;
        let holder = state.credentials.get(&credential).cloned();
        // The error repeats the credential, so that a node that logs it fails a test.
        let (account, subject) = holder
            .unwrap_or(Err(Code::Unauthenticated))
            .map_err(|code| Status::new(code, credential))?;
        let version = FunctionVersion {
            function_version_id: request
                .function_version_id
                .unwrap_or_else(|| state.version.clone()),
            ..FunctionVersion::default()
        };
        Ok(Response::new(ProxyAuthResponse {
            function_id: request.function_id,
            function_versions: vec![version],
            client_auth_subject: subject,
            client_nca_id: account,
        }))
    }
}
