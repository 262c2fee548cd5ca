//! Verifies the tokens of OpenID Connect identity providers, which are JWTs (RFC 7519).
//!
//! [`claims`] reads a token, [`keys`] verifies it, and [`provider`] fetches and caches the keys.
//! The catalog's trusts are checked at each call, in `call::authenticate`.

mod claims;
mod keys;
mod provider;
#[cfg(test)]
mod tests;

pub use claims::{Claims, INSUFFICIENT_SCOPE};
pub use keys::public_keys;

use super::recent::Recent;
use super::rejected::Rejected;
use keys::{EXPIRED, KeySet, NOT_VALID_YET, TokenError, is_expired};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::key;
use pontoon_raft::catalog::command::SigningKeys;
use provider::Provider;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of verified tokens that are cached, at about 100 bytes each.
const CACHED_MAX: usize = 10_000;

/// The maximum number of providers, including those of removed trusts: twice the catalog's limit of trusts. A full table is cleared,
/// and keys are fetched again.
const PROVIDERS_MAX: usize = 20_000;

/// Checks that this node can get an issuer's keys.
///
/// # Errors
///
/// A message for operators that explains the failure.
pub async fn reach(issuer: &str, keys: &SigningKeys, clear_text: bool) -> Result<(), String> {
    let keys = Provider::new(issuer, keys, clear_text).fetched().await?;
    keys.require_key()
        .map_err(|why| format!("its JWK Set {why}"))
}

impl Rejected {
    /// Whether a token was rejected only for its lifetime, after its signature was verified.
    pub fn has_valid_signature(&self) -> bool {
        matches!(self.reason, Some(EXPIRED | NOT_VALID_YET))
    }
}

/// The trust for which a token is verified.
#[derive(Clone, Copy, Debug)]
pub struct Signer<'a> {
    /// The token's `iss` claim.
    pub issuer: &'a str,
    /// The token's `aud` claim.
    pub audience: &'a str,
    /// The source of the issuer's signing keys.
    pub keys: &'a SigningKeys,
}

/// An issuer, and the audience of the trust if that has keys of its own. Such keys verify no other trust's tokens: many
/// Kubernetes clusters have the same issuer name.
type ProviderId = (String, Option<String>);

/// Verifies tokens.
pub struct Tokens {
    clear_text: bool,
    /// One for each trust of which a token has arrived.
    providers: Mutex<BTreeMap<ProviderId, Arc<Provider>>>,
    verified: Mutex<Recent<Verified>>,
}

/// A token with a valid signature.
struct Verified {
    /// Seconds since 1970.
    expires: u64,
    /// The result holds for these keys only.
    keys: Arc<KeySet>,
}

impl Tokens {
    /// A verifier without any keys. `clear_text` allows providers without TLS beyond loopback.
    pub fn new(clear_text: bool) -> Self {
        Self {
            clear_text,
            providers: Mutex::default(),
            verified: Mutex::new(Recent::new(CACHED_MAX)),
        }
    }

    /// Verifies a token's signature, issuer and lifetime.
    ///
    /// # Errors
    ///
    /// `InvalidCredential` if it is certainly invalid, `Unchecked` if its key is unknown and the provider is unavailable.
    pub async fn verify(&self, signer: Signer<'_>, token: &str) -> Result<(), Rejected> {
        let provider = self.provider(signer);
        let came = clock::now();
        let mut fetched = None;
        loop {
            let keys = provider.keys().await;
            let known = keys.is_some();
            match keys.map(|keys| self.verify_with(keys, signer.issuer, token)) {
                Some(Ok(())) => return Ok(()),
                Some(Err(TokenError::Bad(reason))) => return Err(Rejected::invalid(reason)),
                Some(Err(TokenError::UnknownKey)) | None => {}
            }
            match fetched {
                None if known => fetched = Some(provider.fetch_since(came).await),
                None => fetched = Some(provider.fetch().await),
                Some(true) => return Err(Rejected::invalid("signed with an unknown key")),
                Some(false) => {
                    let reason = "cannot fetch the issuer's keys";
                    return Err(Rejected::because(Fault::Unchecked, reason));
                }
            }
        }
    }

    fn verify_with(&self, keys: Arc<KeySet>, issuer: &str, token: &str) -> Result<(), TokenError> {
        let hash = key::hash(token);
        let remembered = {
            let mut verified = self.verified();
            let known = verified
                .get(&hash)
                .filter(|known| Arc::ptr_eq(&known.keys, &keys));
            known.map(|known| known.expires)
        };
        match remembered {
            Some(expires) if is_expired(expires, clock::unix_seconds()) => {
                Err(TokenError::Bad(EXPIRED))
            }
            Some(_) => Ok(()),
            None => {
                let expires = keys.verify(token, issuer)?;
                self.verified().put(hash, Verified { expires, keys });
                Ok(())
            }
        }
    }

    fn verified(&self) -> parking_lot::MutexGuard<'_, Recent<Verified>> {
        self.verified.lock()
    }

    fn provider(&self, signer: Signer<'_>) -> Arc<Provider> {
        let own = *signer.keys != SigningKeys::Discovery;
        let id = (
            signer.issuer.to_owned(),
            own.then(|| signer.audience.to_owned()),
        );
        let mut providers = self.providers.lock();
        if let Some(known) = providers
            .get(&id)
            .filter(|known| known.has_source(signer.keys))
        {
            return Arc::clone(known);
        }
        if providers.len() >= PROVIDERS_MAX {
            providers.clear();
        }
        let new = Arc::new(Provider::new(signer.issuer, signer.keys, self.clear_text));
        providers.insert(id, Arc::clone(&new));
        new
    }
}
