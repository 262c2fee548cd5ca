//! Asks the CA when it wants each certificate replaced (RFC 9773), and requests the renewal at that time (O-ACM-6).

use super::client::Client;
use super::{CHECK_INTERVAL, Settings};
use instant_acme::CertificateIdentifier;
use pontoon_net::tls::public::Certified;
use pontoon_net::{clock, random};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::acme::{Issued, Step};
use pontoon_raft::catalog::command::Command;
use pontoon_raft::group::Group;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The limits of the time between two requests, in seconds (RFC 9773 4.3.2).
const INTERVAL_MIN: u64 = 60;
const INTERVAL_MAX: u64 = 24 * 60 * 60;

/// The time between two requests if the CA names none, and after an error.
const INTERVAL: u64 = 6 * 60 * 60;
const INTERVAL_AFTER_ERROR: u64 = 10 * 60;

/// The plan for one certificate. Times are in seconds since 1970.
#[derive(Debug, Default)]
struct Plan {
    window: Option<Range<u64>>,
    /// A random time in the window.
    renew_at: Option<u64>,
    ask_at: u64,
    not_before: u64,
}

impl Plan {
    /// Applies a response. A new certificate is kept until the next one, or a CA that always wants a renewal would cause a loop.
    fn update(
        &mut self,
        window: Option<Range<u64>>,
        ask_at: u64,
        is_new: bool,
        random: u64,
        now: u64,
    ) {
        self.ask_at = ask_at.clamp(now + INTERVAL_MIN, now + INTERVAL_MAX);
        if is_new {
            self.not_before = self.ask_at;
        }
        if let Some(new) = window.filter(|new| !new.is_empty() && Some(new) != self.window.as_ref())
        {
            self.renew_at = Some(new.start + random % (new.end - new.start));
            self.window = Some(new);
        }
    }

    fn is_due(&self, now: u64) -> bool {
        self.renew_at
            .is_some_and(|at| at.max(self.not_before) <= now)
    }
}

/// The CA's name for a certificate.
pub(super) fn identifier(issued: &Issued) -> Option<CertificateIdentifier<'static>> {
    let (certified, _) = Certified::parse(&issued.chain, &issued.key.0).ok()?;
    Some(
        CertificateIdentifier::try_from(certified.leaf())
            .ok()?
            .into_owned(),
    )
}

/// The window in which the CA wants a certificate replaced; `None` if it has no such information.
async fn window(client: &Client, issued: &Issued) -> Result<Option<Range<u64>>, String> {
    let directory = client.get(&issued.directory).await?;
    let Some((url, id)) = directory["renewalInfo"].as_str().zip(identifier(issued)) else {
        return Ok(None);
    };
    let info = client
        .get(&format!("{}/{id}", url.trim_end_matches('/')))
        .await?;
    let time = |key| clock::parse_utc(info["suggestedWindow"][key].as_str()?);
    Ok(time("start")
        .zip(time("end"))
        .map(|(start, end)| start..end))
}

pub(super) async fn follow(catalog: Group<Catalog>, settings: Arc<Settings>) {
    let client = Client::new(&settings);
    let started = clock::unix_seconds();
    // By chain.
    let mut plans = BTreeMap::<String, Plan>::new();
    let changed = catalog.changed();
    loop {
        let state = catalog.state();
        let mut previous = std::mem::take(&mut plans);
        for (name, host) in settings.wanted(state.acme()) {
            let now = clock::unix_seconds();
            let Some((host, issued)) = host.and_then(|host| Some((host, host.issued.as_ref()?)))
            else {
                continue;
            };
            if issued.directory != settings.directory
                || issued.not_after <= now
                || !state.can_serve()
            {
                continue;
            }
            let plan = plans
                .entry(issued.chain.clone())
                .insert_entry(previous.remove(&issued.chain).unwrap_or_default());
            let plan = plan.into_mut();
            if plan.ask_at <= now {
                let window = window(&client, issued).await;
                let interval = if window.is_ok() {
                    INTERVAL
                } else {
                    INTERVAL_AFTER_ERROR
                };
                let ask_at = client.last().retry_after.unwrap_or(now + interval);
                let is_new = plan.ask_at == 0 && host.attempted_unix >= started;
                plan.update(
                    window.ok().flatten(),
                    ask_at,
                    is_new,
                    u64::from_le_bytes(random::bytes()),
                    now,
                );
            }
            // The request to the CA may have taken a while.
            let current = catalog.state();
            let is_unchanged = current
                .acme()
                .hosts
                .get(name)
                .is_some_and(|host| host.issued.as_ref() == Some(issued) && host.attempts == 0);
            if plan.is_due(now)
                && is_unchanged
                && catalog.connected()
                && !current.acme().renewing(name).is_requested
            {
                tracing::info!(host = name, "the CA asks for the renewal of a certificate");
                let command = Command::Acme {
                    host: name.to_owned(),
                    step: Step::Renew,
                };
                let _or_repeated = catalog.propose(command, CHECK_INTERVAL).await;
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
        if changed.has_changed().is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_acm_6_renewal_is_due_in_the_window_but_not_right_after_the_order() {
        let first_due = |plan: &Plan| (0..2_000).find(|now| plan.is_due(*now));
        let mut plan = Plan::default();
        plan.update(Some(1_000..1_100), 0, false, 130, 0);
        plan.update(Some(1_000..1_100), 0, false, 7, 100);
        plan.update(None, u64::MAX, false, 7, 200);
        assert_eq!(
            (first_due(&plan), plan.ask_at),
            (Some(1_030), 200 + INTERVAL_MAX)
        );
        plan.update(Some(10..20), 0, true, 0, 300);
        assert_eq!(first_due(&plan), Some(300 + INTERVAL_MIN));
    }
}
