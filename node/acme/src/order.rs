//! Orders one TLS certificate from an ACME CA (RFC 8555 7.4), and records each step in the catalog.

use super::client::{Client, Last, other};
use super::{Settings, renewal_info};
use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewAccount,
    NewOrder, Order, OrderStatus, RetryPolicy,
};
use pontoon_net::clock;
use pontoon_net::tls::KeyType;
use pontoon_net::tls::public::{self, Certified};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Host, Issued, Private, Step};
use pontoon_raft::catalog::command::{Command, Reply};
use pontoon_raft::group::Group;
use std::time::Duration;
use tokio::time::{sleep, timeout_at};

/// The timeout of a whole order. It is below the first backoff.
const ORDER_TIMEOUT: Duration = Duration::from_secs(100);

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a step is proposed. Losing a certificate would cost one of five per week.
const PROPOSALS_MAX: usize = 6;

/// The time for a challenge to reach the replicas of all nodes, any of which the CA may dial.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);

const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(ORDER_TIMEOUT);

/// The maximum length of an error in the catalog, in characters.
const ERROR_MAX: usize = 500;

/// Orders a certificate, unless the host has had another order since it was `known`. Returns whether it did.
pub(super) async fn run(
    catalog: &Group<Catalog>,
    settings: &Settings,
    client: &Client,
    host: &str,
    known: Option<&Host>,
) -> bool {
    let current = known.and_then(|known| known.issued.as_ref());
    let ordering = Ordering {
        catalog,
        settings,
        client,
        host,
        key_type: key_type(settings.key_type, current.map(|old| &*old.key.0)),
        replaced: current.filter(|old| old.directory == settings.directory),
    };
    let after = known.map_or(0, |known| known.attempted_unix);
    let unix = clock::unix_seconds();
    let deadline = clock::now() + ORDER_TIMEOUT;
    if !catalog.connected() || ordering.record(Step::Order { after, unix }).await.is_err() {
        return false;
    }
    let result = timeout_at(deadline, ordering.certificate()).await;
    let step = match result.unwrap_or(Err(Error::Timeout(None))) {
        Ok(issued) => {
            let expires = clock::utc(issued.not_after);
            tracing::info!(host, expires, "the CA has issued a certificate");
            Step::Issued(issued)
        }
        Err(error) => {
            let error = error.to_string();
            let error = error.trim_start_matches("API error: ").chars();
            let error: String = error.filter(|c| !c.is_control()).take(ERROR_MAX).collect();
            tracing::warn!(host, error, "the order of a certificate has failed");
            if let Some(time) = client.last().retry_after {
                let step = Step::RetryAfterOf(settings.directory.clone(), time);
                let _or_backoff = ordering.record(step).await;
            }
            Step::Failed(error)
        }
    };
    if let Err(error) = ordering.record(step).await {
        tracing::warn!(host, %error, "the result of an order is lost");
    }
    true
}

/// The type of a host's next key. Without a setting it stays that of the `current` key, because clients may support no other.
fn key_type(configured: Option<KeyType>, current: Option<&str>) -> KeyType {
    configured
        .or_else(|| KeyType::of(current?))
        .unwrap_or_default()
}

struct Ordering<'a> {
    catalog: &'a Group<Catalog>,
    settings: &'a Settings,
    client: &'a Client,
    host: &'a str,
    key_type: KeyType,
    replaced: Option<&'a Issued>,
}

impl Ordering<'_> {
    /// Returns once this node's replica has the step.
    async fn record(&self, step: Step) -> Result<(), Error> {
        let command = Command::Acme {
            host: self.host.to_owned(),
            step,
        };
        for _ in 0..PROPOSALS_MAX {
            let Ok(proposed) = self.catalog.propose(command.clone(), PROPOSE_TIMEOUT).await else {
                sleep(Duration::from_secs(1)).await;
                continue;
            };
            let _or_later = self
                .catalog
                .applied_at_least(proposed.index, PROPOSE_TIMEOUT)
                .await;
            return match proposed.reply {
                Reply::Done => Ok(()),
                rejected => Err(other(format!("{rejected:?}"))),
            };
        }
        Err(other("the catalog has no quorum"))
    }

    async fn certificate(&self) -> Result<Issued, Error> {
        let mut order = self.new_order().await?;
        let mut authorizations = order.authorizations();
        let mut rejected = None;
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
            let mut challenge =
                challenge.ok_or_else(|| other("the CA does not offer TLS-ALPN-01"))?;
            let digest = challenge.key_authorization().digest().as_ref().try_into();
            self.record(Step::Challenge(digest.map_err(|_| Error::Crypto)?))
                .await?;
            sleep(REPLICATION_DELAY).await;
            // If a response was lost, the CA may reject the repeated request. The same holds for the finalization.
            if let Err(error) = challenge.set_ready().await {
                rejected = Some(error);
            }
        }
        if let Some(error) = rejected
            && (self.client.last().retry_after.is_some() || !is_validating(&mut order).await)
        {
            return Err(error);
        }
        match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => {}
            result => {
                let error = validation_error(&mut order).await.or(result.err());
                return Err(error.unwrap_or_else(|| other("the CA has rejected the order")));
            }
        }
        let (key, request) = public::signing_request(self.host, self.key_type).map_err(other)?;
        if let Err(error) = order.finalize_csr(&request).await {
            let is_limited = self.client.last().retry_after.is_some();
            if is_limited
                || !matches!(
                    order.refresh().await?.status,
                    OrderStatus::Processing | OrderStatus::Valid
                )
            {
                return Err(error);
            }
        }
        let chain = order.poll_certificate(&POLLING).await?;
        let (_, validity) = Certified::parse(&chain, &key).map_err(other)?;
        Ok(Issued {
            directory: self.settings.directory.clone(),
            chain,
            key: Private(key),
            not_before: validity.start,
            not_after: validity.end,
        })
    }

    /// Names the certificate that it replaces, which exempts it from rate limits (RFC 9773 5), unless the CA rejects that.
    async fn replacing_order(
        &self,
        account: &Account,
        identifiers: &[Identifier],
    ) -> Result<Order, Error> {
        if let Some(old) = self.replaced.and_then(renewal_info::identifier) {
            let result = account
                .new_order(&NewOrder::new(identifiers).replaces(old))
                .await;
            match (result, self.client.last()) {
                (Ok(order), _) => return Ok(order),
                (
                    Err(error),
                    Last {
                        retry_after: Some(_),
                        ..
                    },
                ) => return Err(error),
                // The CA has created the order, but ignored that field.
                (
                    Err(Error::Other(_)),
                    Last {
                        location: Some(url),
                        ..
                    },
                ) => return account.order(url).await,
                (Err(_), _) => {}
            }
        }
        account.new_order(&NewOrder::new(identifiers)).await
    }

    /// Uses the cluster's account, and creates one if there is none or the CA no longer accepts it.
    async fn new_order(&self) -> Result<Order, Error> {
        let Settings {
            email, directory, ..
        } = self.settings;
        let builder = || Account::builder_with_http(Box::new(self.client.clone()));
        let identifiers = [Identifier::Dns(self.host.to_owned())];
        let known = self.catalog.state().acme().accounts.get(directory).cloned();
        if let Some(credentials) = known.and_then(|json| serde_json::from_str(&json.0).ok()) {
            let account = builder().from_credentials(credentials).await?;
            let is_gone = |kind: &str| {
                kind.ends_with(":accountDoesNotExist") || kind.ends_with(":unauthorized")
            };
            match self.replacing_order(&account, &identifiers).await {
                Err(Error::Api(problem)) if problem.r#type.as_deref().is_some_and(is_gone) => {}
                result => return result,
            }
        }
        let new = NewAccount {
            contact: &[&format!("mailto:{email}")],
            terms_of_service_agreed: true,
            only_return_existing: false,
        };
        let (account, credentials) = builder().create(&new, directory.clone(), None).await?;
        let step = Step::Account {
            directory: directory.clone(),
            credentials: Private(serde_json::to_string(&credentials)?),
        };
        self.record(step).await?;
        account.new_order(&NewOrder::new(&identifiers)).await
    }
}

/// The CA's reason for a failed validation, which it reports with the challenge.
async fn validation_error(order: &mut Order) -> Option<Error> {
    let mut authorizations = order.authorizations();
    let mut authorization = authorizations.next().await?.ok()?;
    let mut challenges = authorization.refresh().await.ok()?.challenges.iter();
    challenges.find_map(|challenge| challenge.error.clone().map(Error::Api))
}

/// Whether the CA has begun to validate the host.
async fn is_validating(order: &mut Order) -> bool {
    let mut authorizations = order.authorizations();
    let Some(Ok(mut authorization)) = authorizations.next().await else {
        return false;
    };
    let state = authorization.refresh().await;
    state.is_ok_and(|state| {
        state
            .challenges
            .iter()
            .any(|one| one.status != ChallengeStatus::Pending)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use KeyType::{P256, P384};

    /// Releases up to 0.6.0 generated their keys with ring. This one is from 0.5.0, and protects nothing.
    const OLD_KEY: &str = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgPFW9MAIKsUf1fCQW2uSXGt4op3fnTf_xmKy7xdvv5FGh\
        RANCAAScwEzXF-a62WyJgz8m2mBIh_O2gpQApH9MGXDAvy8UkR8NsoPmWUivWQh0KYKMOElSFQGwm75OUBEYePtIlS5b";

    #[test]
    fn account_of_an_older_release_is_usable() {
        let stored = serde_json::json!({
            "id": "https://ca.example.com/account/1",
            "key_pkcs8": OLD_KEY,
            "directory": "https://ca.example.com/directory",
        });
        let account: instant_acme::AccountCredentials = serde_json::from_value(stored).unwrap();
        assert!(instant_acme::Key::from_pkcs8_der(account.private_key().clone_key()).is_ok());
    }

    /// Proves O-ACM-1c.
    #[test]
    fn o_acm_1_a_renewal_keeps_the_key_type_unless_one_is_configured() {
        for (configured, current, expected) in [
            (None, None, P384),
            (None, Some(P256), P256),
            (None, Some(P384), P384),
            (Some(P256), None, P256),
            (Some(P256), Some(P384), P256),
            (Some(P384), Some(P256), P384),
        ] {
            let key = current.map(|kind| public::signing_request("a.test", kind).unwrap().0);
            let next = key_type(configured, key.as_deref());
            assert_eq!(next, expected, "{configured:?} after {current:?}");
        }
    }
}
