//! A node's own warnings for `pontoon cluster health`, such as an expiring certificate or a full disk. Pure.

use super::state::kind_of_failures;
use pontoon_findings::Kind;
use pontoon_health::Failures;
use pontoon_net::clock::{self, date};
use pontoon_net::text::shell_word;
use pontoon_net::tls::renewal::RenewalStatus;
use pontoon_proto::format::FORMAT;
use pontoon_proto::peer::Warning;
use std::path::PathBuf;
use std::time::Duration;

const DAY: u64 = 24 * 60 * 60;

/// How long before its expiry a certificate that the node does not renew is reported, in seconds.
const CERTIFICATE_NOTICE: u64 = 30 * DAY;

/// The same for a CA, whose replacement needs a new token at every sidecar.
const CA_NOTICE: u64 = 365 * DAY;

/// The longest supported round trip between two voters, in milliseconds.
const ROUND_TRIP_MAX_MS: u64 = 400;

/// The limit if `cluster.timing` is set, because that rules out `far`.
const FIXED_TIMING_MAX_MS: u64 = 250;

/// The allowance for a node's own delay in a measured round trip.
const ROUND_TRIP_SLACK: Duration = Duration::from_millis(20);

/// Free space is low below both limits: the share of the alert `PontoonDiskFills`, and a size that large disks need no more than.
const LOW_PERCENT: u64 = 15;
const LOW_BYTES: u64 = 2 << 30;

const REPLACE: &str = "write a new one into that file; no restart is needed";

/// The facts that a node knows only about itself. Times are in seconds since 1970.
#[derive(Default)]
pub struct OwnFacts {
    /// Its name.
    pub name: String,
    /// The present time.
    pub now: u64,
    /// It would found a cluster by itself, although its cluster has other members.
    pub would_found_second_cluster: bool,
    /// `cluster.max_format`, if that is below this build's format.
    pub held_format: Option<u16>,
    /// The cluster's stored format.
    pub stored_format: u16,
    /// Whether `cluster.timing` is set.
    pub has_fixed_timing: bool,
    /// Its certificate, if it uses TLS.
    pub certificate: Option<OwnCertificate>,
    /// The expiry of its certificate for clients, if that is another one.
    pub client_certificate_expiry: Option<u64>,
    /// The expiry of its token for the authority, if that is soon.
    pub authority_token_expiry: Option<u64>,
    /// The calls that have failed before their function was known, so that no function has them.
    pub early_failures: Failures,
    /// The warnings of its configuration, its ACME client and its DNS server, which have their own rules.
    pub reported: Vec<Warning>,
    /// Its paths to the members.
    pub paths: Vec<PeerPath>,
    /// The free bytes of its disk, and the size.
    pub disk: Option<(u64, u64)>,
    /// It has recently rejected clients at its connection limit.
    pub has_rejected_clients: bool,
    /// The last user whose calls it has recently rejected or aborted for their memory. The name is empty for calls without a known user.
    pub memory_user: Option<String>,
}

/// A node's certificate.
pub struct OwnCertificate {
    /// Its expiry.
    pub expiry: u64,
    /// That of its CA.
    pub ca_expiry: u64,
    /// Whether the node renews it.
    pub renewal: RenewalStatus,
    /// Whether `tls.ca_key_file` is set.
    pub expects_ca_key: bool,
    /// The directory of its file.
    pub directory: PathBuf,
}

/// The path to a member.
#[derive(Default)]
pub struct PeerPath {
    /// That member's name.
    pub to: String,
    /// The name of the intermediate node, and why the direct path has failed.
    pub detour: Option<(String, String)>,
    /// The round trip, if both nodes vote in a group. Of each pair, only the node with the lower number has it.
    pub between_voters: Option<Duration>,
}

impl PeerPath {
    /// No round trip up to this one is reported, so it need not be collected.
    pub const NEAR: Duration = Duration::from_millis(FIXED_TIMING_MAX_MS);
}

fn warning(kind: Kind, what: String, cure: impl Into<String>) -> Warning {
    Warning {
        kind: kind.into(),
        what,
        cure: cure.into(),
        ..Warning::default()
    }
}

impl OwnFacts {
    /// The node's warnings.
    pub fn warnings(&self) -> Vec<Warning> {
        let warnings = [
            self.second_cluster(),
            self.held_format(),
            self.own_certificate(),
            self.ca(),
            self.client_certificate(),
            self.authority_token(),
            self.early_failures(),
        ];
        warnings
            .into_iter()
            .flatten()
            .chain(self.reported.iter().cloned())
            .chain(self.paths.iter().filter_map(|path| self.detour(path)))
            .chain(self.paths.iter().filter_map(|path| self.distance(path)))
            .chain(self.low_space())
            .chain(self.connection_limit())
            .chain(self.memory_limit())
            .collect()
    }

    fn early_failures(&self) -> Option<Warning> {
        let failures = &self.early_failures;
        Some(warning(
            kind_of_failures(failures)?,
            format!(
                "node {} has failed calls before their authorization: {} failed in 5 min (the last: {})",
                self.name, failures.failed, failures.cause
            ),
            "see the `call` lines in its log",
        ))
    }

    fn detour(&self, path: &PeerPath) -> Option<Warning> {
        let (via, cause) = path.detour.as_ref()?;
        let what = format!(
            "node {} reaches {} only through {via}: {cause}",
            self.name, path.to
        );
        let cure = "repair the network or firewall between them; direct connections return within a minute";
        Some(Warning {
            subject: format!("{}/{}", self.name, path.to),
            ..warning(Kind::Detour, what, cure)
        })
    }

    fn distance(&self, path: &PeerPath) -> Option<Warning> {
        let (limit_ms, cure) = if self.has_fixed_timing {
            (
                FIXED_TIMING_MAX_MS,
                "remove cluster.timing from all nodes, and run `pontoon node reload` on each",
            )
        } else {
            (ROUND_TRIP_MAX_MS, "shorten the route between them")
        };
        let is_beyond =
            |time: &Duration| *time > Duration::from_millis(limit_ms) + ROUND_TRIP_SLACK;
        let round_trip = path.between_voters.filter(is_beyond)?;
        let what = format!(
            "nodes {} and {} are {} ms apart, and a quorum works only up to {limit_ms} ms",
            self.name,
            path.to,
            round_trip.as_millis()
        );
        Some(Warning {
            subject: format!("{}/{}", self.name, path.to),
            ..warning(Kind::Distance, what, cure)
        })
    }

    fn second_cluster(&self) -> Option<Warning> {
        self.would_found_second_cluster.then(|| {
            warning(
                Kind::Setting,
                format!("node {} would bootstrap a second cluster if it lost its data directory", self.name),
                "add `bootstrap = false` under [cluster] in its configuration (cluster.bootstrap = false), and run `pontoon node reload` there",
            )
        })
    }

    fn held_format(&self) -> Option<Warning> {
        let name = &self.name;
        let held = self.held_format?;
        let stored = self.stored_format;
        Some(if stored > held {
            warning(
                Kind::Setting,
                format!(
                    "node {name} has cluster.max_format = {held}, but the stored format is {stored} already"
                ),
                "remove that setting; a rollback is no longer possible",
            )
        } else {
            warning(
                Kind::Setting,
                format!(
                    "the stored format is held at {held} by node {name}, so features of format {FORMAT} are rejected"
                ),
                "once you need no rollback, remove cluster.max_format from its configuration, and run `pontoon node reload` there",
            )
        })
    }

    /// Describes a certificate that expires within `notice`.
    fn expiring(&self, key: &str, until: u64, notice: u64) -> Option<String> {
        let verb = if until <= self.now {
            "expired"
        } else {
            "expires"
        };
        (until < self.now + notice).then(|| {
            format!(
                "the certificate in {key} of node {} {verb} on {}",
                self.name,
                date(until)
            )
        })
    }

    fn own_certificate(&self) -> Option<Warning> {
        let name = &self.name;
        let certificate = self.certificate.as_ref()?;
        let soon = self.expiring("tls.cert_file", certificate.expiry, CERTIFICATE_NOTICE);
        match &certificate.renewal {
            RenewalStatus::External(_) => None,
            RenewalStatus::Never => Some(warning(Kind::Expiry, soon?, REPLACE)),
            // Without `tls.ca_key_file` the key may be offline on purpose, and nothing needs to be done yet.
            RenewalStatus::Cannot { due, .. }
                if !certificate.expects_ca_key && soon.is_none() && self.now < *due =>
            {
                None
            }
            RenewalStatus::Cannot { why, .. } => {
                let expires =
                    self.expiring("tls.cert_file", certificate.expiry, u64::from(u32::MAX))?;
                Some(warning(
                    Kind::Expiry,
                    format!("{expires}, and the node can't renew it: {why}"),
                    format!(
                        "give it the CA's key, or run `pontoon cert node --ca CA-DIR --name {name} --out {} --force` there; no restart is needed",
                        shell_word(&certificate.directory.to_string_lossy())
                    ),
                ))
            }
        }
    }

    fn ca(&self) -> Option<Warning> {
        Some(warning(
            Kind::Expiry,
            self.expiring(
                "tls.ca_file",
                self.certificate.as_ref()?.ca_expiry,
                CA_NOTICE,
            )?,
            "replace the CA, as described under [tls] in configuration.md; sidecars then need new tokens",
        ))
    }

    fn client_certificate(&self) -> Option<Warning> {
        let what = self.expiring(
            "tls.client_cert_file",
            self.client_certificate_expiry?,
            CERTIFICATE_NOTICE,
        )?;
        Some(warning(Kind::Expiry, what, REPLACE))
    }

    fn authority_token(&self) -> Option<Warning> {
        let at = clock::utc(self.authority_token_expiry?);
        Some(warning(
            Kind::Expiry,
            format!(
                "the token of node {} for the authority expires at {at}",
                self.name
            ),
            "write a new token into authority.credential_file; no restart is needed",
        ))
    }

    fn low_space(&self) -> Option<Warning> {
        let (free, size) = self.disk?;
        (free < LOW_BYTES.min(size / 100 * LOW_PERCENT)).then(|| {
            warning(
                Kind::DiskSpace,
                format!(
                    "the disk of node {} has only {} MB of free space",
                    self.name,
                    free / 1_000_000
                ),
                "delete other files on it, or enlarge it",
            )
        })
    }

    fn memory_limit(&self) -> Option<Warning> {
        let user = match self.memory_user.as_deref()? {
            "" => "unidentified callers".to_owned(),
            name => format!("user {name:?}"),
        };
        Some(warning(
            Kind::MemoryLimit,
            format!(
                "node {} has rejected or aborted calls of {user} in the last 5 minutes, because they held the most of its memory",
                self.name
            ),
            "have the client read its responses and send fewer calls at once, or give the node more memory (limits.memory_bytes)",
        ))
    }

    fn connection_limit(&self) -> Option<Warning> {
        self.has_rejected_clients.then(|| {
            warning(
                Kind::ConnectionLimit,
                format!(
                    "node {} has rejected clients at its connection limit in the last 5 minutes",
                    self.name
                ),
                "raise limits.connections_max and its limit of open files, or add a node",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves O-WRN-3c.
    #[test]
    fn o_wrn_1_space_is_low_if_both_its_share_and_its_size_are() {
        for (free, size, is_low) in [
            (5 << 20, 64 << 20, true),
            (50 << 20, 64 << 20, false),
            (1 << 30, 1 << 40, true),
            (9 << 30, 1 << 40, false),
        ] {
            let facts = OwnFacts {
                disk: Some((free, size)),
                ..OwnFacts::default()
            };
            assert_eq!(facts.low_space().is_some(), is_low, "{free} of {size}");
        }
    }
}
