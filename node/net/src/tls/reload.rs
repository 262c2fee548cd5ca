//! Reloads certificates when their files change, and warns before they expire.
//!
//! New handshakes use the new files. Unusable files are logged once, and retried at each check, because a new
//! certificate may become valid a few seconds after it was written. SIGHUP reloads immediately, even if nothing has
//! changed.

use super::dial::Trust;
use super::frontend::FrontendTls;
use super::renewal::RenewalStatus;
use super::{Problem, Tls};
use crate::clock;
use crate::fingerprint::Fingerprint;
use crate::platform::{self, Hangups};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{MissedTickBehavior, interval};

/// How often the files are checked, with three system calls. Changed files are read at the next check at which they
/// have not changed again, because certificate and key are rarely written in one instant. So new ones are in use within
/// 4 s.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// How long before a certificate's expiry the warnings begin. Certificates of 90 days are commonly renewed 30 days
/// before they expire; at 14 days something is wrong.
const WARN_BEFORE: u64 = 14 * DAY;

const DAY: u64 = 24 * 60 * 60;

/// Certificates that can be read again.
pub trait Reload: Clone + Send + Sync + 'static {
    /// The files.
    fn paths(&self) -> Vec<PathBuf>;
    /// Reloads the files; on an error the previous certificates stay in use.
    fn reload(&self) -> Result<(), Problem>;
    /// Whether a reload would renew a certificate, although the files are unchanged.
    fn is_due(&self) -> bool {
        false
    }
    /// The log text after a reload.
    const RELOADED: &str;
    /// The certificates to warn about: a description of each, and when it expires, in seconds since 1970.
    fn expiries(&self) -> Vec<(&'static str, u64)>;
}

impl Reload for Tls {
    fn paths(&self) -> Vec<PathBuf> {
        let files = self.files();
        let ca_keys = self
            .0
            .renewal
            .iter()
            .flat_map(|renewal| renewal.key_paths(&files.ca));
        [&files.ca, &files.cert, &files.key]
            .into_iter()
            .cloned()
            .chain(ca_keys)
            .collect()
    }

    fn is_due(&self) -> bool {
        matches!(self.renews(), RenewalStatus::External(period) if !period.contains(&clock::unix_seconds()))
    }

    fn reload(&self) -> Result<(), Problem> {
        Tls::reload(self)
    }

    const RELOADED: &str = "reloaded the node's certificates";

    fn expiries(&self) -> Vec<(&'static str, u64)> {
        let expiry = self.expiry();
        vec![
            ("tls.cert_file: this node's certificate", expiry.node),
            ("tls.ca_file: a CA", expiry.ca),
        ]
    }
}

impl Reload for FrontendTls {
    fn paths(&self) -> Vec<PathBuf> {
        let files = self.files();
        vec![files.cert.clone(), files.key.clone()]
    }

    fn reload(&self) -> Result<(), Problem> {
        FrontendTls::reload(self)
    }

    fn is_due(&self) -> bool {
        self.is_outdated()
    }

    const RELOADED: &str = "reloaded the certificate for clients";

    fn expiries(&self) -> Vec<(&'static str, u64)> {
        vec![(
            "tls.client_cert_file: the certificate for clients",
            FrontendTls::expires(self),
        )]
    }
}

impl Reload for Trust {
    fn paths(&self) -> Vec<PathBuf> {
        self.path().into_iter().map(PathBuf::from).collect()
    }

    fn reload(&self) -> Result<(), Problem> {
        Trust::reload(self)
    }

    const RELOADED: &str = "reloaded the CA certificates";

    fn expiries(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }
}

/// Watches the files; never returns.
pub async fn follow(source: impl Reload) {
    let paths = source.paths();
    let mut hangup = match platform::reload_requests() {
        Ok(hangup) => hangup,
        Err(error) => {
            tracing::warn!(%error, "cannot install a SIGHUP handler; certificates are reloaded only when their files change");
            None
        }
    };
    let mut tick = interval(CHECK_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen = fingerprints(&paths).await;
    let mut tried = seen.clone();
    let mut unusable = None;
    let mut announced = Vec::new();
    loop {
        let asked = tokio::select! {
            _ = tick.tick() => false,
            () = received(&mut hangup) => true,
        };
        let now = fingerprints(&paths).await;
        if asked || (now == seen && (now != tried || unusable.is_some() || source.is_due())) {
            let logged = unusable.take().filter(|_| !asked && now == tried);
            tried.clone_from(&now);
            unusable = read(&source, logged).await;
        }
        seen = now;
        announce(
            warnings(source.expiries(), clock::unix_seconds()),
            &mut announced,
        );
    }
}

async fn received(hangup: &mut Option<Hangups>) {
    let heard = match hangup {
        Some(hangup) => hangup.recv().await,
        None => None,
    };
    if heard.is_none() {
        std::future::pending().await
    }
}

/// `None` for a file that is missing.
async fn fingerprints(paths: &[PathBuf]) -> Vec<Option<Fingerprint>> {
    let mut found = Vec::with_capacity(paths.len());
    for path in paths {
        let about = tokio::fs::metadata(path).await.ok();
        found.push(about.map(Fingerprint::from));
    }
    found
}

/// Reloads the files immediately, as SIGHUP does. Returns the problem if they are unusable.
pub async fn reload_now(source: &impl Reload) -> Option<Problem> {
    read(source, None).await
}

/// Reloads the files, and returns the problem if they are unusable. It is not logged again if it equals `logged`.
async fn read<R: Reload>(source: &R, logged: Option<Problem>) -> Option<Problem> {
    let reading = source.clone();
    let outcome = crate::tasks::blocking(move || reading.reload()).await;
    match outcome {
        Ok(Ok(())) => {
            let what = R::RELOADED;
            match source.expiries().first() {
                Some((_, ends)) => {
                    let until = clock::date(*ends);
                    tracing::info!(until, "{what}; existing connections are not affected");
                }
                None => tracing::info!("{what}; existing connections are not affected"),
            }
        }
        Ok(Err(problem)) => {
            if logged.as_ref() != Some(&problem) {
                tracing::error!(
                    "cannot load the changed certificate files; keeping the previous ones: {problem}"
                );
            }
            return Some(problem);
        }
        Err(error) => tracing::error!(%error, "cannot read the changed certificate files"),
    }
    None
}

/// The warnings about certificates that expire soon or have expired; a text changes once a day.
fn warnings(certificates: Vec<(&'static str, u64)>, now: u64) -> Vec<String> {
    let warnings = certificates.into_iter().filter_map(|(what, ends)| {
        let date = clock::date(ends);
        if ends <= now {
            return Some(format!(
                "{what} expired on {date}, and new connections fail: replace the file; no restart \
                 is needed"
            ));
        }
        let days = (ends - now) / DAY;
        (ends - now < WARN_BEFORE).then(|| {
            format!(
                "{what} expires in {days} days, on {date}: replace the file; no restart is needed"
            )
        })
    });
    warnings.collect()
}

fn announce(warnings: Vec<String>, announced: &mut Vec<String>) {
    for warning in &warnings {
        if !announced.contains(warning) {
            tracing::warn!("{warning}");
        }
    }
    *announced = warnings;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_warned_about_for_its_last_two_weeks_and_after_its_end() {
        let at = |ends| vec![("a certificate", ends), ("a CA", 1_000 * DAY)];
        let now = 100 * DAY;
        assert!(warnings(at(now + WARN_BEFORE), now).is_empty());
        let soon = warnings(at(now + WARN_BEFORE - 1), now);
        assert!(
            soon[0].contains("expires in 13 days, on 1970-04-"),
            "{soon:?}"
        );
        let over = warnings(at(now), now);
        assert!(over[0].contains("expired on 1970-04-11"), "{over:?}");
        assert_eq!((soon.len(), over.len()), (1, 1));
    }
}
