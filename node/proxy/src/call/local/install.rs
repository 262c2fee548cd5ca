//! Serves the script that installs a sidecar, and the binaries that a worker token or a client key may download (O-INS).

use super::text;
use crate::call::Context;
use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_LENGTH, HeaderValue};
use http::{Method, Response, StatusCode, request};
use pontoon_net::worker_token::WorkerToken;
use pontoon_net::{clock, tasks};
use pontoon_proto::key;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::KeyKind;
use pontoon_scheduler::SessionService;
use std::collections::BTreeMap;
use std::env::consts::{ARCH, OS};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use tokio::sync::Mutex;

const PATH: &str = "/.pontoon/install";
const SCRIPT: &str = include_str!("install.sh");

/// The directory in which the Debian package has the binaries of other platforms.
const PACKAGED: &str = "/usr/lib/pontoon";

/// The script and the binaries of a node.
pub struct Installer {
    script: Bytes,
    /// `clients.installer_dir`.
    directory: Option<PathBuf>,
    /// The node's own executable. It stays open, because an upgrade replaces the file.
    own: Option<Arc<File>>,
    /// The binaries that are being downloaded, by platform, so that each is in memory once.
    loaded: Mutex<BTreeMap<String, Weak<Binary>>>,
}

struct Binary {
    content: Vec<u8>,
    sha256: String,
}

struct Shared(Arc<Binary>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0.content
    }
}

impl Installer {
    /// `url` is the node's public URL. It comes from the configuration, so that no request can change the script.
    pub fn new(url: &str, directory: Option<PathBuf>) -> Self {
        let url: String = url
            .chars()
            .filter(|c| c.is_ascii_graphic() && *c != '\'')
            .collect();
        Self {
            script: SCRIPT.replace("@URL@", &url).into(),
            directory,
            own: std::env::current_exe()
                .and_then(File::open)
                .ok()
                .map(Arc::new),
            loaded: Mutex::default(),
        }
    }

    /// The binary of a platform such as `linux-aarch64`. One in the directory wins, because it may run on more machines.
    async fn binary(&self, platform: &str) -> io::Result<Arc<Binary>> {
        let mut loaded = self.loaded.lock().await;
        if let Some(binary) = loaded.get(platform).and_then(Weak::upgrade) {
            return Ok(binary);
        }
        let path = self.directory.as_ref();
        let name = file_name(platform);
        let path = path.map(|directory| directory.join(&name));
        // The script uses the name that `uname` prints.
        let own = self
            .own
            .clone()
            .filter(|_| platform.replace("darwin", "macos") == format!("{OS}-{ARCH}"));
        let read = tasks::blocking(move || {
            let content = match (path.filter(|path| path.exists()), own) {
                (Some(path), _) => std::fs::read(path)?,
                (None, Some(file)) => {
                    let mut content = vec![0; file.metadata()?.len() as usize];
                    file.read_exact_at(&mut content, 0)?;
                    content
                }
                (None, None) => std::fs::read(Path::new(PACKAGED).join(name))?,
            };
            let sha256 = hex::encode(digest(&SHA256, &content));
            io::Result::Ok(Arc::new(Binary { content, sha256 }))
        });
        let binary = read.await.map_err(io::Error::other)??;
        loaded.insert(platform.to_owned(), Arc::downgrade(&binary));
        Ok(binary)
    }
}

/// The name under which `deploy/release` saves the binary of a platform.
fn file_name(platform: &str) -> String {
    let suffix = if platform.starts_with("windows-") {
        ".exe"
    } else {
        ""
    };
    format!("pontoon-{platform}{suffix}")
}

/// The installer, if this request is for it. The paths of a function's host stay the worker's.
pub(crate) fn requested<'a, J: SessionService>(
    cx: &'a Context<J>,
    request: &request::Parts,
) -> Option<&'a Installer> {
    cx.installer.as_ref().filter(|_| {
        let rest = request.uri.path().strip_prefix(PATH);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            && request.method == Method::GET
            && !super::names_a_function(request)
    })
}

pub(crate) async fn respond<J: SessionService>(
    cx: &Context<J>,
    installer: &Installer,
    request: &request::Parts,
) -> Response<Bytes> {
    let mut response = match request.uri.path().get(PATH.len() + 1..) {
        None => text(StatusCode::OK, installer.script.clone()),
        Some(_) if cx.catalog.stale().is_some() => text(
            StatusCode::SERVICE_UNAVAILABLE,
            "this node can't verify tokens at present: retry later",
        ),
        Some(_) if !may_download(cx, request).await => {
            let message = if bearer(request).is_some_and(is_client_key) {
                "the client key is invalid, revoked or expired: ask the operator for a new one"
            } else {
                "the worker token is invalid, revoked or expired: get one with `pontoon publish --new-keys`"
            };
            text(StatusCode::FORBIDDEN, message)
        }
        Some(platform) => download(installer, platform).await,
    };
    let length = HeaderValue::from(response.body().len());
    response.headers_mut().insert(CONTENT_LENGTH, length);
    let no_store = HeaderValue::from_static("no-store");
    response.headers_mut().insert(CACHE_CONTROL, no_store);
    response
}

fn bearer(request: &request::Parts) -> Option<&str> {
    let header = request.headers.get(AUTHORIZATION)?;
    header.to_str().ok()?.strip_prefix("Bearer ")
}

fn is_client_key(bearer: &str) -> bool {
    key::check(bearer) == Ok(key::KeyClass::Client)
}

async fn may_download<J: SessionService>(cx: &Context<J>, request: &request::Parts) -> bool {
    let Some(bearer) = bearer(request) else {
        return false;
    };
    let token = WorkerToken::parse(bearer).ok();
    // Other text must not cause a read from the leader.
    if token.is_none() && !is_client_key(bearer) {
        return false;
    }
    let hash = key::hash(token.as_ref().map_or(bearer, |token| &token.key));
    let is_valid = |catalog: Arc<Catalog>| {
        let key = catalog.key_by_hash(&hash)?;
        let is_allowed = match key.kind {
            KeyKind::Worker { .. } => token.is_some(),
            KeyKind::Client { .. } => token.is_none(),
            KeyKind::Admin(_) => false,
        };
        Some(is_allowed && key.is_valid(clock::unix_seconds()))
    };
    match is_valid(cx.catalog.state()) {
        Some(is_valid) => is_valid,
        // Another node may have created it a moment ago.
        None => cx.catalog.read().await.and_then(is_valid).unwrap_or(false),
    }
}

async fn download(installer: &Installer, platform: &str) -> Response<Bytes> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let binary = if platform.len() <= 40 && platform.bytes().all(is_plain) {
        installer.binary(platform).await
    } else {
        Err(io::ErrorKind::NotFound.into())
    };
    match binary {
        Ok(binary) => {
            let sha256 = HeaderValue::from_str(&binary.sha256).into_iter();
            let mut response = Response::new(Bytes::from_owner(Shared(binary)));
            let name = http::HeaderName::from_static("x-pontoon-sha256");
            response
                .headers_mut()
                .extend(sha256.map(|value| (name.clone(), value)));
            response
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => text(
            StatusCode::NOT_FOUND,
            "there is no binary for this platform",
        ),
        Err(error) => {
            tracing::warn!(%error, platform, "cannot read a binary for the installer");
            let problem = "the node can't read its binary: see its log";
            text(StatusCode::INTERNAL_SERVER_ERROR, problem)
        }
    }
}
