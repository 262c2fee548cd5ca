//! The targets of an SRV name, and the order in which they are tried (RFC 2782). Pure: randomness is an argument.

use trust_dns_resolver::proto::rr::RData;

/// One SRV record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// Lower ones first.
    pub(super) priority: u16,
    /// Its share among the targets of the same priority.
    pub(super) weight: u16,
    pub(super) port: u16,
    /// The host name, without the trailing dot.
    pub(super) host: String,
}

/// Converts an SRV record. A target that is a single dot means that the service is unavailable.
pub(super) fn target(record: &RData) -> Option<Target> {
    match record {
        RData::SRV(srv) if !srv.target.is_root() => Some(Target {
            priority: srv.priority,
            weight: srv.weight,
            port: srv.port,
            host: srv
                .target
                .to_ascii()
                .trim_end_matches('.')
                .to_ascii_lowercase(),
        }),
        _ => None,
    }
}

/// Sorts by priority, and targets of the same priority randomly by weight. `draw` gives random values in 0..1.
pub(super) fn order(mut targets: Vec<Target>, mut draw: impl FnMut() -> f64) -> Vec<Target> {
    let mut ordered = Vec::with_capacity(targets.len());
    while let Some(lowest) = targets.iter().map(|target| target.priority).min() {
        let here = |target: &&Target| target.priority == lowest;
        // A weight of 0 has a small chance, too.
        let part = |target: &Target| f64::from(target.weight) + 0.01;
        let whole: f64 = targets.iter().filter(here).map(part).sum();
        let mut left = draw() * whole;
        let mut chosen = None;
        for (at, target) in targets.iter().enumerate().filter(|(_, one)| here(one)) {
            chosen = Some(at);
            left -= part(target);
            if left < 0.0 {
                break;
            }
        }
        match chosen {
            Some(at) => ordered.push(targets.remove(at)),
            None => break,
        }
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(priority: u16, weight: u16, host: &str) -> Target {
        Target {
            priority,
            weight,
            port: 1,
            host: host.to_owned(),
        }
    }

    fn hosts(draw: f64) -> Vec<String> {
        let targets = vec![
            target(20, 0, "last"),
            target(10, 1, "rare"),
            target(10, 9, "often"),
        ];
        let ordered = order(targets, || draw);
        ordered.into_iter().map(|target| target.host).collect()
    }

    #[test]
    fn lower_priorities_come_first_and_weights_decide_among_equals() {
        assert_eq!(hosts(0.05), ["rare", "often", "last"]);
        assert_eq!(hosts(0.5), ["often", "rare", "last"]);
        assert_eq!(hosts(0.999), ["often", "rare", "last"]);
    }
}
