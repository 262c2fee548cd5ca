//! Decides how long an upgraded cluster keeps the last release's format, so that it can be rolled back (O-UPG-3). Pure.

use super::Facts;
use pontoon_findings::Kind;
use pontoon_proto::admin as pb;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::Upgrade;
use pontoon_raft::catalog::Catalog;

/// The reason why the format doesn't rise yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeWait {
    /// The last node's day ends in this many seconds.
    Seconds(u64),
    /// This member doesn't respond. It may have been upgraded recently, or be in the middle of its rollback.
    Node(String),
}

impl UpgradeWait {
    /// `None` if the format may rise. `report` returns the report of a node that responds, such as the `own` one.
    pub fn of(
        catalog: &Catalog,
        own: NodeId,
        report: impl Fn(NodeId) -> Option<Upgrade>,
    ) -> Option<Self> {
        // A founder may not have registered yet.
        if report(own).is_some_and(|own| own.has_founded) {
            return None;
        }
        decide(&Vec::from_iter(
            catalog
                .members()
                .map(|node| (&*node.name, report(node.at.node))),
        ))
    }
}

fn decide(members: &[(&str, Option<Upgrade>)]) -> Option<UpgradeWait> {
    // The catalog may show a node's new release before its next report arrives. The last one is about another upgrade.
    let current = |report: &Option<Upgrade>| report.filter(|report| report.format >= FORMAT.into());
    let reports = || members.iter().filter_map(|(_, report)| current(report));
    if reports().any(|report| report.has_founded) {
        return None;
    }
    if let Some(seconds @ 1..) = reports().map(|report| report.wait_s).max() {
        return Some(UpgradeWait::Seconds(seconds));
    }
    let (silent, _) = members
        .iter()
        .find(|(_, report)| current(report).is_none())?;
    Some(UpgradeWait::Node((*silent).to_owned()))
}

/// The wait of a cluster whose members all support a newer format than it has.
pub(crate) fn pending(
    catalog: &Catalog,
    own: NodeId,
    report: impl Fn(NodeId) -> Option<Upgrade>,
) -> Option<UpgradeWait> {
    let is_pending = catalog.can_serve() && catalog.format() < catalog.format_supported();
    is_pending
        .then(|| UpgradeWait::of(catalog, own, report))
        .flatten()
}

impl Facts {
    pub(crate) fn upgrade_wait(&self) -> Option<UpgradeWait> {
        pending(&self.catalog, self.own, |node| {
            self.states.get(&node)?.upgrade
        })
    }

    pub(super) fn upgrade_note(&self) -> Option<pb::Warning> {
        let until = match self.upgrade_wait()? {
            UpgradeWait::Seconds(seconds @ ..=7_200) => format!("for {} min", seconds.div_ceil(60)),
            UpgradeWait::Seconds(seconds) => format!("for {} h", seconds.div_ceil(3_600)),
            UpgradeWait::Node(name) => format!("until node {name} responds"),
        };
        let stored = self.catalog.format();
        let newest = self.catalog.format_supported();
        Some(pb::Warning {
            kind: Kind::Setting.into(),
            subject: "upgrade".to_owned(),
            what: format!(
                "the stored format stays at {stored} {until}, so that you can roll back; the features of format {newest} wait"
            ),
            cure: "if you need them, and no rollback, run `pontoon cluster finish-upgrade`"
                .to_owned(),
            ..Default::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_upg_3_last_node_decides_unless_the_cluster_is_new() {
        let upgraded = |wait_s| {
            Some(Upgrade {
                wait_s,
                has_founded: false,
                format: FORMAT.into(),
            })
        };
        let founder = Some(Upgrade {
            wait_s: 9,
            has_founded: true,
            format: FORMAT.into(),
        });
        let last_release = |report: Option<Upgrade>| {
            report.map(|report| Upgrade {
                format: 0,
                ..report
            })
        };
        for (a, b, expected) in [
            (upgraded(0), upgraded(0), None),
            (upgraded(5), upgraded(9), Some(UpgradeWait::Seconds(9))),
            (upgraded(5), None, Some(UpgradeWait::Seconds(5))),
            (upgraded(0), None, Some(UpgradeWait::Node("b".to_owned()))),
            (founder, upgraded(9), None),
            (founder, None, None),
            (
                last_release(founder),
                upgraded(9),
                Some(UpgradeWait::Seconds(9)),
            ),
            (
                upgraded(0),
                last_release(upgraded(0)),
                Some(UpgradeWait::Node("b".to_owned())),
            ),
        ] {
            assert_eq!(decide(&[("a", a), ("b", b)]), expected, "{a:?}, {b:?}");
        }
    }
}
