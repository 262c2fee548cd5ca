//! A mock identity provider with OpenID Connect discovery and one signing key.

use super::server;
use http::{Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_sim::Sim;
use pontoon_testing::{Algorithm, SigningKey};
use serde_json::{Value, json};
use std::future::ready;
use std::sync::Arc;

pub struct Provider {
    /// Its issuer name, which is also the base of its URLs.
    pub url: String,
    /// The keys of all providers have the same id.
    pub key: Arc<SigningKey>,
    state: Arc<Mutex<State>>,
}

struct State {
    url: String,
    /// The members of the JWK Set that it serves.
    keys: Vec<Value>,
    requires_media_type: bool,
    paths: Vec<String>,
}

impl Provider {
    pub fn start(sim: &Sim) -> Provider {
        let machine = sim.machine("provider", "");
        let url = format!("http://{}", machine.ip());
        let key = SigningKey::new("key", Algorithm::Es256);
        let state = State {
            url: url.clone(),
            keys: vec![key.public()],
            requires_media_type: false,
            paths: Vec::new(),
        };
        let state = Arc::new(Mutex::new(state));
        let served = Arc::clone(&state);
        server::serve(&machine, "provider", machine.address(80), move |request| {
            ready(Ok(served.lock().respond(&request)))
        });
        Provider { url, key, state }
    }

    /// The claims of a token for the audience `calls` that is valid for an hour.
    pub fn claims(&self, subject: &str) -> Value {
        let now = clock::unix_seconds();
        json!({"iss": self.url, "sub": subject, "aud": "calls", "iat": now, "exp": now + 3600})
    }

    /// Signs [`Provider::claims`]. `changes` replaces claims, and removes those that it sets to null.
    pub fn token(&self, subject: &str, changes: Value) -> String {
        let mut claims = self.claims(subject);
        let all = claims.as_object_mut().expect("an object");
        all.extend(changes.as_object().cloned().expect("an object"));
        all.retain(|_, value| !value.is_null());
        self.key.sign(&claims)
    }

    /// The JWK Set with its key.
    pub fn jwks(&self) -> String {
        json!({"keys": [self.key.public()]}).to_string()
    }

    /// Adds a member at the start of the JWK Set that it serves.
    pub fn publish(&self, key: Value) {
        self.state.lock().keys.insert(0, key);
    }

    /// Responds with 406 to requests for its keys that don't accept a JWK Set, as the API server of Kubernetes does.
    pub fn require_jwk_set_media_type(&self) {
        self.state.lock().requires_media_type = true;
    }

    /// The paths of all requests so far.
    pub fn requested_paths(&self) -> Vec<String> {
        self.state.lock().paths.clone()
    }
}

impl State {
    fn respond(&mut self, request: &Request<Incoming>) -> Response<String> {
        let accepts_jwk_set = request.headers().get("accept").is_none_or(|accept| {
            let accept = accept.to_str().expect("text");
            accept.contains("application/jwk-set+json") || accept.contains("*/*")
        });
        let url = &self.url;
        let path = request.uri().path();
        self.paths.push(path.to_owned());
        let (status, body) = match path {
            "/.well-known/openid-configuration" => (
                200,
                json!({"issuer": url, "jwks_uri": format!("{url}/keys")}),
            ),
            "/keys" if self.requires_media_type && !accepts_jwk_set => (406, json!({})),
            "/keys" => (200, json!({"keys": self.keys})),
            _ => (404, json!({})),
        };
        Response::builder()
            .status(status)
            .body(body.to_string())
            .expect("a valid response")
    }
}

/// The arguments of `tenant trust`.
pub fn trust<'a>(
    tenant: &'a str,
    issuer: &'a str,
    audience: &'a str,
    options: &[&'a str],
) -> Vec<&'a str> {
    [
        &[
            "tenant",
            "trust",
            tenant,
            "--issuer",
            issuer,
            "--audience",
            audience,
        ],
        options,
    ]
    .concat()
}
