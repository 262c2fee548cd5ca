//! Checks that `/metrics` matches `docs/reference/metrics.md`. This needs a real node, because some metrics exist only with the
//! DNS service.

use crate::support::cluster::Cluster;
use crate::support::ops;
use std::collections::{BTreeMap, BTreeSet};

#[test]
fn every_metric_has_help_type_and_documentation() {
    let request = "GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let response =
        ops::exchange(&Cluster::shared().ready().nodes[0].ops, request).expect("a response");
    let (headers, page) = response.split_once("\r\n\r\n").expect("headers");
    assert!(headers.starts_with("HTTP/1.1 200"), "{headers}");
    assert!(headers.contains("text/plain; version=0.0.4"), "{headers}");
    let types: BTreeMap<&str, &str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .collect();
    for sample in page.lines().filter(|line| !line.starts_with('#')) {
        let (series, value) = sample.rsplit_once(' ').expect("a value");
        value.parse::<f64>().expect("a number");
        let name = series.split('{').next().unwrap_or(series);
        let mut histograms = ["_bucket", "_sum", "_count"]
            .iter()
            .filter_map(|suffix| name.strip_suffix(suffix));
        let family = histograms
            .find(|family| types.get(family) == Some(&"histogram"))
            .unwrap_or(name);
        assert!(types.contains_key(family), "{sample} has no type");
        assert_eq!(
            page.matches(&format!("# HELP {family} ")).count(),
            1,
            "{family}"
        );
    }

    let rows = include_str!("../../../docs/reference/metrics.md")
        .lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix("| `")?.split('`');
            Some((
                cells.next()?.split('{').next()?,
                cells.next()?.split('|').nth(1)?.trim(),
            ))
        });
    // Sidecars have their own page, and a node without TLS has no certificate.
    let documented: BTreeSet<_> = rows
        .filter(|(_, kind)| ["counter", "gauge", "histogram"].contains(kind))
        .filter(|(name, _)| {
            !name.starts_with("pontoon_sidecar_") && *name != "pontoon_certificate_expiry_seconds"
        })
        .collect();
    let exported: BTreeSet<_> = types.into_iter().collect();
    let differences: Vec<_> = exported.symmetric_difference(&documented).collect();
    assert!(
        differences.is_empty(),
        "/metrics and docs/reference/metrics.md differ in {differences:?}"
    );
}
