//! Validates credentials with the API of NVIDIA Cloud Functions, the *authority*, which reports the account of a credential and
//! the versions that it may call.
//!
//! Responses are cached briefly, so that a client's next calls need no request. An unreachable authority is reported as
//! `Unchecked`, never as a rejection.

mod own_token;

pub use own_token::Expiry;

use super::recent::{Hash, Recent};
use aws_lc_rs::digest::{Context, SHA256};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use own_token::OwnToken;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::external::ExternalServer;
use pontoon_net::grpc;
use pontoon_net::log::RepeatFilter;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use pontoon_proto::grpc::code_name;
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_proto::nvcf::proxy_client::ProxyClient;
use pontoon_proto::nvcf::{ProxyAuthRequest, ProxyAuthResponse};
use pontoon_raft::wakes;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// The maximum number of attempts per request. Each but the last gets half of the remaining time, so that a dead connection
/// doesn't fail the request.
const ATTEMPTS: u32 = 3;

/// The pause before another attempt.
const PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of concurrent requests. Further ones wait, within their timeout.
const REQUESTS_MAX: usize = 256;

/// The maximum number of cached responses, at 300 bytes each.
const CACHED_MAX: usize = 10_000;

/// The maximum time for which a rejection is cached, so that a new key soon works.
const REJECTION_TTL: Duration = Duration::from_secs(5);

/// The maximum time for which a failure to get a response is cached.
const UNCHECKED_TTL: Duration = Duration::from_secs(1);

/// The maximum size of a response, in bytes. A function with 1,000 versions needs 50 KB.
const RESPONSE_MAX: usize = 1 << 20;

/// How often this node's own token is checked while no call reads it.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The settings of the authority's client.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The authority's address.
    pub endpoint: ExternalServer,
    /// A file with this node's own credential. It is read for each request.
    pub credential_file: PathBuf,
    /// The timeout of a request, including all its attempts.
    pub timeout: Duration,
    /// How long a response is cached.
    pub cache: Duration,
}

/// The authority's client. Cheap to clone.
#[derive(Clone)]
pub struct Authority(Arc<Inner>);

struct Inner {
    settings: Settings,
    channel: tokio::sync::Mutex<Option<Channel>>,
    permits: Semaphore,
    cache: Mutex<Recent<CacheEntry>>,
    problems: RepeatFilter,
    /// The state of this node's own token when it was last read.
    expiry: Mutex<Option<Expiry>>,
}

/// The authority's response for a valid credential.
#[derive(Debug, PartialEq, Eq)]
pub struct Approval {
    /// The account that it belongs to.
    pub account: String,
    /// The subject that holds it.
    pub subject: Arc<str>,
    /// The versions of the requested function that it may call.
    pub versions: Arc<[VersionId]>,
}

type AuthResult = Result<Arc<Approval>, Fault>;

/// A cached request, in flight or complete. All its callers share the response.
struct CacheEntry {
    at: Instant,
    result: Shared<BoxFuture<'static, AuthResult>>,
}

impl Authority {
    /// Creates a client. It connects on the first request.
    pub fn new(settings: Settings) -> Self {
        Self(Arc::new(Inner {
            settings,
            channel: tokio::sync::Mutex::default(),
            permits: Semaphore::new(REQUESTS_MAX),
            cache: Mutex::new(Recent::new(CACHED_MAX)),
            problems: RepeatFilter::default(),
            expiry: Mutex::default(),
        }))
    }

    /// Validates a credential for one version of a function, or for any. Returns its account and the versions that it may
    /// call.
    ///
    /// # Errors
    ///
    /// The authority's rejection, or `Unchecked` if it does not respond in time.
    pub async fn ask(
        &self,
        credential: &str,
        function: FunctionId,
        version: Option<VersionId>,
    ) -> AuthResult {
        let hash = hash(credential, function, version);
        let answer = {
            let inner = &self.0;
            let now = clock::now();
            let mut answers = inner.cache.lock();
            let known = answers.get(&hash);
            match known.filter(|asked| asked.is_fresh(now, inner.settings.cache)) {
                Some(asked) => asked.result.clone(),
                None => {
                    let request = ProxyAuthRequest {
                        client_authorization_token: credential.to_owned(),
                        function_id: function.to_string(),
                        function_version_id: version.map(|version| version.to_string()),
                    };
                    let asking = Arc::clone(inner);
                    // A separate task, because the first caller may be cancelled while others wait for the response.
                    let asking = tasks::spawn(Kind::Worker, "authority", async move {
                        asking.answer(request).await
                    });
                    let answer = asking.map(|answer| answer.unwrap_or(Err(Fault::Unchecked)));
                    let answer = answer.boxed().shared();
                    let asked = CacheEntry {
                        at: now,
                        result: answer.clone(),
                    };
                    answers.put(hash, asked);
                    answer
                }
            }
        };
        answer.await
    }

    /// Whether this node's own token has expired, or will soon.
    pub fn expiry(&self) -> Option<Expiry> {
        *self.0.expiry.lock()
    }

    /// Keeps [`Self::expiry`] current, for as long as the node runs.
    pub async fn watch_token(self) {
        let mut check = wakes::ticks(CHECK_EVERY);
        loop {
            check.tick().await;
            // The next call reports a file that can't be read.
            let _or_unreadable = self.0.own_token().await;
        }
    }

    /// Logs that no tenant trusts a caller's account. Repetitions are suppressed.
    pub fn log_untrusted_account(&self, account: &str) {
        if self.0.problems.is_new(account, "stranger") {
            tracing::warn!(
                account,
                "rejected a caller because no tenant trusts its account: see `pontoon tenant trust`"
            );
        }
    }
}

impl CacheEntry {
    /// Whether the request is in flight, or its response has not expired.
    fn is_fresh(&self, now: Instant, cache: Duration) -> bool {
        let ttl = match self.result.peek() {
            None => return true,
            Some(Ok(_)) => cache,
            Some(Err(Fault::Unchecked)) => UNCHECKED_TTL.min(cache),
            Some(Err(_)) => REJECTION_TTL.min(cache),
        };
        now.saturating_duration_since(self.at) < ttl
    }
}

/// The cache key of a request. It is a hash, so that the cache stores no credentials.
fn hash(credential: &str, function: FunctionId, version: Option<VersionId>) -> Hash {
    let mut hash = Context::new(&SHA256);
    hash.update(&function.to_bytes());
    hash.update(&version.map_or([0; 16], VersionId::to_bytes));
    hash.update(credential.as_bytes());
    let mut bytes = [0; 32];
    bytes.copy_from_slice(hash.finish().as_ref());
    bytes
}

impl Inner {
    async fn answer(&self, request: ProxyAuthRequest) -> AuthResult {
        let deadline = clock::now() + self.settings.timeout;
        let asked = timeout_at(deadline, async {
            // The semaphore is never closed.
            let _turn = self.permits.acquire().await;
            self.asked(request, deadline).await
        });
        let endpoint = self.settings.endpoint.uri();
        let why = match asked.await {
            Ok(Ok(answer)) => {
                if self.problems.clear("") {
                    tracing::info!(%endpoint, "the authority is responding again");
                }
                return answer;
            }
            Ok(Err(why)) => why,
            Err(_) => "request timed out".to_owned(),
        };
        if self.problems.is_new("", &why) {
            tracing::warn!(%endpoint, why, "request to the authority failed: calls with its credentials will fail");
        }
        Err(Fault::Unchecked)
    }

    /// Sends the request, with retries. The error is the reason why the last attempt failed.
    async fn asked(
        &self,
        request: ProxyAuthRequest,
        deadline: Instant,
    ) -> Result<AuthResult, String> {
        let mut attempts = ATTEMPTS;
        loop {
            attempts -= 1;
            let now = clock::now();
            let left = deadline.saturating_duration_since(now);
            let until = if attempts == 0 {
                deadline
            } else {
                now + left / 2
            };
            let attempt = timeout_at(until, self.attempt(request.clone()));
            let why = match attempt.await {
                Ok(Ok(approved)) => return Ok(approval(approved)),
                Ok(Err(AuthorityError::Status(status))) => match refusal(&status) {
                    Some(fault) => return Ok(Err(fault)),
                    // The status message may contain the credential.
                    None => format!("gRPC status {}", code_name(status.code())),
                },
                Ok(Err(AuthorityError::Local(why))) => why,
                Err(_) => "request timed out".to_owned(),
            };
            // The next attempt uses a new connection.
            *self.channel.lock().await = None;
            if attempts == 0 {
                return Err(why);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn attempt(
        &self,
        request: ProxyAuthRequest,
    ) -> Result<ProxyAuthResponse, AuthorityError> {
        let token = self.own_token().await.map_err(AuthorityError::Local)?;
        let mut credential: MetadataValue<Ascii> =
            format!("Bearer {}", token.0).parse().map_err(|_| {
                let file = self.settings.credential_file.display();
                AuthorityError::Local(format!("{file} does not contain a valid token"))
            })?;
        credential.set_sensitive(true);
        let channel = self.channel().await.map_err(AuthorityError::Local)?;
        let mut client = ProxyClient::new(channel)
            .authorization(credential)
            .max_decoding_message_size(RESPONSE_MAX);
        let answer = client.auth_stateful_work(request).await;
        let has_expired = || matches!(token.expiry(clock::unix_seconds()), Some(Expiry::Past(_)));
        match answer {
            Ok(answer) => Ok(answer.into_inner()),
            // The authority uses one code for this node's token and for the caller's key.
            Err(status) if status.code() == Code::Unauthenticated && has_expired() => Err(
                AuthorityError::Local("this node's own token has expired".to_owned()),
            ),
            Err(status) => Err(AuthorityError::Status(status)),
        }
    }

    /// Reads this node's own token from its file. Logs when the token is about to expire, and when it has.
    async fn own_token(&self) -> Result<OwnToken, String> {
        let path = self.settings.credential_file.clone();
        let read = tasks::blocking(move || OwnToken::read(&path)).await;
        let token = read.map_err(|error| error.to_string())??;
        let expiry = token.expiry(clock::unix_seconds());
        let before = std::mem::replace(&mut *self.expiry.lock(), expiry);
        let file = self.settings.credential_file.display();
        match expiry {
            _ if expiry == before => {}
            None => tracing::info!(%file, "this node's token for the authority was renewed"),
            Some(Expiry::Soon(at)) => {
                tracing::warn!(%file, expires = clock::utc(at), "this node's token for the authority expires soon: write a new one to the file")
            }
            Some(Expiry::Past(at)) => {
                tracing::error!(%file, expired = clock::utc(at), "this node's token for the authority has expired: \
                     calls with its credentials fail until the file contains a new one")
            }
        }
        Ok(token)
    }

    /// The connection, established on demand.
    async fn channel(&self) -> Result<Channel, String> {
        let mut channel = self.channel.lock().await;
        if let Some(channel) = &*channel {
            return Ok(channel.clone());
        }
        let endpoint = &self.settings.endpoint;
        let stream = endpoint.http2(self.settings.timeout).await?;
        let made =
            grpc::channel(stream, "authority", |to| to.origin(endpoint.uri().clone())).await?;
        *channel = Some(made.clone());
        Ok(made)
    }
}

enum AuthorityError {
    Status(Status),
    Local(String),
}

fn approval(approved: ProxyAuthResponse) -> AuthResult {
    let versions = approved.function_versions.iter();
    let versions: Arc<[VersionId]> = versions
        .filter_map(|version| version.function_version_id.parse().ok())
        .collect();
    if versions.is_empty() {
        return Err(Fault::FunctionNotFound);
    }
    Ok(Arc::new(Approval {
        account: approved.client_nca_id,
        subject: approved.client_auth_subject.into(),
        versions,
    }))
}

/// Maps a definite rejection to its error; `None` for a status that may be transient.
fn refusal(status: &Status) -> Option<Fault> {
    match status.code() {
        Code::Unauthenticated => Some(Fault::InvalidCredential),
        Code::PermissionDenied => Some(Fault::NotAuthorized),
        Code::NotFound | Code::InvalidArgument | Code::FailedPrecondition => {
            Some(Fault::FunctionNotFound)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_testing::{AuthorityServer, FailureMode};
    use std::fs;

    const FUNCTION: FunctionId = FunctionId(uuid::Uuid::from_u128(1));
    const VERSION: VersionId = VersionId(uuid::Uuid::from_u128(2));
    const OTHER: VersionId = VersionId(uuid::Uuid::from_u128(3));

    struct World {
        server: AuthorityServer,
        token: tempfile::NamedTempFile,
    }

    impl World {
        fn new() -> Self {
            let server = AuthorityServer::start("of-the-node");
            server.allow(&[&VERSION.to_string(), &OTHER.to_string()]);
            server.know("nvapi-alice", Ok(("nca-1", "alice")));
            let token = tempfile::NamedTempFile::new().unwrap();
            fs::write(token.path(), "\u{feff}of-the-node\n").unwrap();
            Self { server, token }
        }

        fn authority(&self, cache: Duration) -> Authority {
            Authority::new(Settings {
                endpoint: ExternalServer::parse(&self.server.url, false).unwrap(),
                credential_file: self.token.path().to_owned(),
                timeout: Duration::from_secs(1),
                cache,
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_and_repeated_calls_share_one_request() {
        pontoon_testing::advance_time_when_idle();
        let world = World::new();
        let authority = world.authority(Duration::from_secs(600));
        let ask = |version| authority.ask("nvapi-alice", FUNCTION, version);
        let (one, other) = tokio::join!(ask(None), ask(None));
        let approval = one.unwrap();
        assert_eq!(other.as_ref(), Ok(&approval));
        assert_eq!((&*approval.account, &*approval.subject), ("nca-1", "alice"));
        assert_eq!(*approval.versions, [VERSION, OTHER]);
        world.server.set(FailureMode::Down);
        assert_eq!(ask(None).await, Ok(approval));
        assert_eq!(ask(Some(OTHER)).await, Err(Fault::Unchecked));
        assert_eq!(world.server.asked().len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn rejections_are_mapped_and_outages_are_unchecked() {
        pontoon_testing::advance_time_when_idle();
        let world = World::new();
        let authority = world.authority(Duration::ZERO);
        let ask = |credential| authority.ask(credential, FUNCTION, Some(VERSION));
        for (code, fault) in [
            (Code::Unauthenticated, Fault::InvalidCredential),
            (Code::PermissionDenied, Fault::NotAuthorized),
            (Code::NotFound, Fault::FunctionNotFound),
            (Code::Internal, Fault::Unchecked),
        ] {
            world.server.know("nvapi-bad", Err(code));
            assert_eq!(ask("nvapi-bad").await, Err(fault), "{code:?}");
        }
        for mood in [FailureMode::Down, FailureMode::Silent] {
            world.server.set(mood);
            let asked = clock::now();
            assert_eq!(ask("nvapi-alice").await, Err(Fault::Unchecked));
            assert!(asked.elapsed() < Duration::from_secs(3), "{mood:?}");
            world.server.set(FailureMode::Well);
            assert!(ask("nvapi-alice").await.is_ok());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_nodes_own_credential_is_read_again_when_it_has_changed() {
        pontoon_testing::advance_time_when_idle();
        let world = World::new();
        let authority = world.authority(Duration::ZERO);
        let ask = || authority.ask("nvapi-alice", FUNCTION, None);
        assert!(ask().await.is_ok());
        world.server.set_token("a-new-one");
        assert_eq!(ask().await, Err(Fault::InvalidCredential));
        fs::write(world.token.path(), "a-new-one").unwrap();
        assert!(ask().await.is_ok());
        fs::remove_file(world.token.path()).unwrap();
        assert_eq!(ask().await, Err(Fault::Unchecked));
    }
}
