//! Discovers, caches and refreshes the signing keys of an identity provider.
//!
//! Keys are fetched when a call needs an unknown one, and refreshed in the background. While the provider is down, the cached
//! keys stay valid.

use super::keys::KeySet;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::external::ExternalServer;
use pontoon_net::log::RepeatFilter;
use pontoon_net::tasks::{self, Kind};
use pontoon_raft::catalog::command::SigningKeys;
use serde::Deserialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of a fetch, including both the discovery document and the JWK Set. A call that needs the keys may wait this
/// long.
const FETCH_TIMEOUT: Duration = Duration::from_secs(4);

/// The minimum interval between the starts of two fetches. It limits the load on the provider from tokens with invented key
/// ids, whose calls wait for the next fetch.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);

/// The age at which keys are renewed in the background.
const RENEWED_AFTER: Duration = Duration::from_secs(5 * 60);

/// The age at which calls wait for the renewal. A withdrawn key is accepted for at most this long while its provider is up.
const EXPIRES_AFTER: Duration = Duration::from_secs(10 * 60);

/// For this long after a failed fetch, calls use expired keys without waiting for the next one.
const DOWN_FOR: Duration = Duration::from_secs(30);

/// The largest document that is read. Keys with their certificates take some 2 KB each.
const DOCUMENT_MAX: usize = 256 << 10;

/// The media types of both documents. Kubernetes serves its keys only as a JWK Set (RFC 7517 8.5.1), and otherwise returns 406.
const ACCEPT: &str = "application/json, application/jwk-set+json";

/// An identity provider whose tokens are trusted.
pub(super) struct Provider {
    issuer: String,
    source: SigningKeys,
    clear_text: bool,
    keys: ArcSwapOption<KeySet>,
    fetches: Mutex<Fetches>,
    problems: RepeatFilter,
}

#[derive(Default)]
struct Fetches {
    /// The current or most recent fetch, with its start time.
    last: Option<(Instant, Fetch)>,
    /// The start time of the last successful fetch.
    good: Option<Instant>,
    /// The start time of the last failed fetch.
    failed: Option<Instant>,
}

/// A fetch that all waiting callers share. Yields whether it succeeded.
pub(super) type Fetch = Shared<BoxFuture<'static, bool>>;

/// The provider's discovery document (OpenID Connect Discovery 3).
#[derive(Deserialize)]
struct Discovered {
    issuer: String,
    jwks_uri: String,
}

impl Provider {
    pub(super) fn new(issuer: &str, source: &SigningKeys, clear_text: bool) -> Self {
        Self {
            source: source.clone(),
            issuer: issuer.to_owned(),
            clear_text,
            keys: ArcSwapOption::empty(),
            fetches: Mutex::default(),
            problems: RepeatFilter::default(),
        }
    }

    /// Whether its keys come from this source.
    pub(super) fn has_source(&self, source: &SigningKeys) -> bool {
        self.source == *source
    }

    /// The known keys, renewed if they are old. Expired keys are returned only while the provider is down.
    pub(super) async fn keys(self: &Arc<Self>) -> Option<Arc<KeySet>> {
        self.keys.load().as_ref()?;
        let (age, is_down) = {
            let fetches = self.fetches();
            let age = fetches.good.map_or(Duration::MAX, |good| good.elapsed());
            (
                age,
                fetches
                    .failed
                    .is_some_and(|failed| failed.elapsed() < DOWN_FOR),
            )
        };
        if age > RENEWED_AFTER {
            let fetch = self.fetch();
            if age > EXPIRES_AFTER && !is_down {
                fetch.await;
            }
        }
        self.keys.load_full()
    }

    /// Fetches the keys. Callers share the last fetch until the minimum interval has passed.
    pub(super) fn fetch(self: &Arc<Self>) -> Fetch {
        let now = clock::now();
        let mut fetches = self.fetches();
        if let Some((began, fetch)) = &fetches.last
            && now.saturating_duration_since(*began) < FETCH_INTERVAL
        {
            return fetch.clone();
        }
        let provider = Arc::clone(self);
        // A separate task, because the first caller may be cancelled.
        let fetch = tasks::spawn(Kind::Worker, "identity provider", async move {
            let fetched = provider.fetched().await;
            provider.record_fetch(fetched, now)
        });
        let fetch = fetch.map(|good| good.unwrap_or(false)).boxed().shared();
        fetches.last = Some((now, fetch.clone()));
        fetch
    }

    /// Waits for a fetch that starts no earlier than `moment`, because an unknown key may have been created just before that.
    pub(super) async fn fetch_since(self: &Arc<Self>, moment: Instant) -> bool {
        if matches!(self.source, SigningKeys::Jwks(_)) {
            return true;
        }
        let last = self.fetches().last.clone();
        if let Some((began, fetch)) = last
            && began < moment
        {
            if !fetch.await {
                return false;
            }
            tokio::time::sleep_until(began + FETCH_INTERVAL).await;
        }
        self.fetch().await
    }

    fn fetches(&self) -> parking_lot::MutexGuard<'_, Fetches> {
        self.fetches.lock()
    }

    /// Fetches the current keys, bypassing the cache.
    pub(super) async fn fetched(&self) -> Result<KeySet, String> {
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, self.documents()).await;
        fetched.unwrap_or_else(|_| Err("request timed out".to_owned()))
    }

    async fn documents(&self) -> Result<KeySet, String> {
        let url = match &self.source {
            SigningKeys::Jwks(set) => return KeySet::read(Bytes::copy_from_slice(set.as_bytes())),
            SigningKeys::Uri(url) => url.clone(),
            SigningKeys::Discovery => self.discover().await?,
        };
        KeySet::read(self.get(&url).await?).map_err(|why| format!("{url}: {why}"))
    }

    /// The URL of the issuer's JWK Set.
    async fn discover(&self) -> Result<String, String> {
        let issuer = self.issuer.trim_end_matches('/');
        let url = format!("{issuer}/.well-known/openid-configuration");
        let discovered: Discovered = serde_json::from_slice(&self.get(&url).await?)
            .map_err(|_| format!("{url}: issuer or jwks_uri is missing"))?;
        if discovered.issuer != self.issuer {
            return Err(format!(
                "{url}: the provider reports the issuer {:?}: use that issuer in the trust",
                discovered.issuer
            ));
        }
        Ok(discovered.jwks_uri)
    }

    async fn get(&self, url: &str) -> Result<Bytes, String> {
        let named = |why: String| format!("{url}: {why}");
        let outside = ExternalServer::parse(url, self.clear_text).map_err(named)?;
        outside
            .get(ACCEPT, DOCUMENT_MAX, FETCH_TIMEOUT)
            .await
            .map_err(named)
    }

    /// Records the result of a fetch that started at `began`. Returns whether it succeeded.
    fn record_fetch(&self, fetched: Result<KeySet, String>, began: Instant) -> bool {
        let issuer = &self.issuer;
        match fetched {
            Ok(keys) => {
                let mut fetches = self.fetches();
                fetches.good = Some(began);
                fetches.failed = None;
                if self.problems.clear(issuer) {
                    tracing::info!(issuer, "fetching the identity provider's keys works again");
                }
                // An unchanged set is not replaced, so that the cached verifications stay valid.
                let known = self.keys.load();
                if !known.as_ref().is_some_and(|known| known.is_same(&keys)) {
                    self.keys.store(Some(Arc::new(keys)));
                }
                true
            }
            Err(why) => {
                self.fetches().failed = Some(began);
                if self.problems.is_new(issuer, &why) {
                    tracing::warn!(
                        issuer,
                        why,
                        "cannot fetch the identity provider's keys: only tokens signed with a cached key are accepted"
                    );
                }
                false
            }
        }
    }
}
