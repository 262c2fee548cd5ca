//! Orders one TLS certificate from an ACME CA (RFC 8555 7.4), and records each step in the catalog.

use super::Settings;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error, HttpClient,
    Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use pontoon_net::clock;
use pontoon_net::outside::Outside;
use pontoon_net::tls::dial::Trust;
use pontoon_net::tls::public::{self, Certified};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Issued, Private, Step};
use pontoon_raft::catalog::command::{Command, Reply};
use pontoon_raft::group::Group;
use std::time::Duration;
use tokio::time::{sleep, timeout_at};

/// The timeout of a whole order. It is below the first backoff.
const ORDER_TIMEOUT: Duration = Duration::from_secs(100);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_MAX: usize = 256 << 10;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a step is proposed. Losing a certificate would cost one of five per week.
const PROPOSALS_MAX: usize = 6;

/// The time for a challenge to reach the replicas of all nodes, any of which the CA may dial.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);

const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.3).timeout(ORDER_TIMEOUT);

/// The maximum length of an error in the catalog, in characters.
const ERROR_MAX: usize = 500;

/// Orders a certificate, unless the host has had another order since `after`. Returns whether it did.
pub(super) async fn run(
    catalog: &Group<Catalog>,
    settings: &Settings,
    host: &str,
    after: u64,
) -> bool {
    let ordering = Ordering {
        catalog,
        settings,
        host,
    };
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
            Step::Failed(error)
        }
    };
    if let Err(error) = ordering.record(step).await {
        tracing::warn!(host, %error, "the result of an order is lost");
    }
    true
}

struct Ordering<'a> {
    catalog: &'a Group<Catalog>,
    settings: &'a Settings,
    host: &'a str,
}

fn other(text: impl Into<String>) -> Error {
    Error::Other(text.into().into())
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
            challenge.set_ready().await?;
        }
        match order.poll_ready(&POLLING).await {
            Ok(OrderStatus::Ready) => {}
            result => {
                let error = validation_error(&mut order).await.or(result.err());
                return Err(error.unwrap_or_else(|| other("the CA has rejected the order")));
            }
        }
        let (key, request) = public::signing_request(self.host).map_err(other)?;
        order.finalize_csr(&request).await?;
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

    /// Uses the cluster's account, and creates one if there is none or the CA no longer accepts it.
    async fn new_order(&self) -> Result<Order, Error> {
        let Settings {
            email,
            directory,
            trust,
            ..
        } = self.settings;
        let builder = || Account::builder_with_http(Box::new(Client(trust.clone())));
        let identifiers = [Identifier::Dns(self.host.to_owned())];
        let known = self.catalog.state().acme().accounts.get(directory).cloned();
        if let Some(credentials) = known.and_then(|json| serde_json::from_str(&json.0).ok()) {
            let account = builder().from_credentials(credentials).await?;
            let is_gone = |kind: &str| {
                kind.ends_with(":accountDoesNotExist") || kind.ends_with(":unauthorized")
            };
            match account.new_order(&NewOrder::new(&identifiers)).await {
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

/// Sends the library's requests as all others to external servers are sent.
struct Client(Option<Trust>);

impl HttpClient for Client {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let trust = self.0.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let url = parts.uri.to_string();
            let server =
                Outside::parse(&url, false).map_err(|why| other(format!("{url} {why}")))?;
            let Ok(body) = body.collect().await;
            let request = Request::from_parts(parts, body.to_bytes());
            let response = server
                .send(request, trust.as_ref(), RESPONSE_MAX, REQUEST_TIMEOUT)
                .await;
            let response = response.map_err(other)?;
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
