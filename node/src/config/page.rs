//! Tests that `docs/reference/configuration.md` has a complete row for every configuration key, and no other rows.

use super::raw::{
    Advertise, Authority, Clients, Cluster, Dns, DnsService, Limits, Listen, Log, LogFormat,
    Member, Raw, SurviveName, TimingName, Tls, Traces, Webhook,
};
use std::collections::{BTreeMap, BTreeSet};
use toml::{Table, Value};

/// A configuration that sets every key. The fields are spelled out, so that a new key has to be added here.
fn full() -> Raw {
    let text = || Some("x:1".to_owned());
    Raw {
        name: "a".into(),
        region: "r".into(),
        data_dir: "/d".into(),
        insecure: true,
        cluster: Cluster {
            name: "c".into(),
            host: Some("c.example.com".into()),
            join_token_file: "/t".into(),
            old_join_token_file: Some("/o".into()),
            admin_token_sha256: Some("0".repeat(64)),
            survive: SurviveName::Region,
            timing: TimingName::Wan,
            node_lost_after_ms: 5_000,
            node_dead_after_ms: 600_000,
            resume_without_quorum_ms: Some(600_000),
            credentials_without_quorum_ms: Some(600_000),
            bootstrap: Some(false),
            join: true,
            new_region: true,
            members: vec![Member {
                name: "a".into(),
                region: "r".into(),
                peer: "x:1".into(),
            }],
            seeds: vec![super::raw::Seed {
                name: "b".into(),
                peer: "y:1".into(),
            }],
            max_format: Some(pontoon_proto::format::MIN_SERVED_FORMAT),
            withdraw_without_quorum: Some(true),
            probe_client_addresses: Some(true),
        },
        listen: Listen::default(),
        advertise: Advertise {
            client: text(),
            worker: text(),
            peer: text(),
            admin: text(),
            ops: text(),
        },
        tls: Tls {
            ca_file: Some("/ca".into()),
            cert_file: Some("/c".into()),
            key_file: Some("/k".into()),
            ca_key_file: Some("/ca-key".into()),
            client_cert_file: Some("/cc".into()),
            client_key_file: Some("/ck".into()),
        },
        dns: Dns {
            servers: vec![([127, 0, 0, 1], 53).into()],
        },
        dns_service: DnsService {
            listen: Some(([127, 0, 0, 1], 53).into()),
            zone: Some("z".into()),
            name_servers: vec!["n".into()],
            contact: Some("c".into()),
            ttl_seconds: 1,
            answers_per_second: 1,
            prefixes: BTreeMap::from([("10.0.0.0/8".into(), "r".into())]),
            geo_file: Some("/g".into()),
            location: Some([1.0, 2.0]),
        },
        limits: Limits {
            header_list_bytes: 1,
            streams_max: 1,
            connections_max: 1,
            handshake_ms: 1,
            idle_ms: Some(1),
            http1_idle_ms: Some(1),
            memory_bytes: Some(1),
            window_bytes: Some(1),
            buffer_bytes: 1,
            drain_notice_ms: Some(1),
            drain_deadline_ms: Some(1),
        },
        clients: Clients {
            function_domain: Some(String::new()),
            link_port: Some(std::num::NonZeroU16::MIN),
            installer_dir: Some("/i".into()),
            ..Clients::default()
        },
        authority: Authority {
            endpoint: Some("http://localhost:1".into()),
            credential_file: Some("/a".into()),
            ..Authority::default()
        },
        log: Log {
            filter: "info".into(),
            format: LogFormat::Text,
            calls: 0.5,
        },
        traces: Traces {
            collector: Some("http://c:4317".into()),
            share: Some(0.5),
        },
        acme: super::raw::Acme {
            email: text(),
            directory: text(),
            ca_file: Some("/a".into()),
            hosts: Some(Vec::new()),
            key_type: Some(Default::default()),
        },
        webhook: Webhook {
            events: vec!["session.ended".to_owned()],
            url: Some("http://w:1".into()),
            secret_file: Some("/w".into()),
        },
    }
}

/// Tables whose keys the operator chooses.
const OWN_KEYS: [&str; 1] = ["dns_service.prefixes"];

/// Dotted keys; those of a list of tables are those of its first table.
fn keys(prefix: &str, table: &Table, found: &mut BTreeSet<String>) {
    for (key, value) in table {
        let key = match prefix {
            "" => key.clone(),
            prefix => format!("{prefix}.{key}"),
        };
        match value {
            Value::Table(inner) if !OWN_KEYS.contains(&key.as_str()) => keys(&key, inner, found),
            Value::Array(list) if list.first().is_some_and(Value::is_table) => {
                for inner in list.iter().filter_map(Value::as_table) {
                    keys(&key, inner, found);
                }
            }
            _ => {
                found.insert(key);
            }
        }
    }
}

/// The rows of the page: the key, and the cells after it.
fn rows() -> Vec<(String, Vec<String>)> {
    let path = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/reference/configuration.md"
    );
    let page = std::fs::read_to_string(path).expect("docs/reference/configuration.md");
    let mut rows = Vec::new();
    let mut tables = vec![String::new()];
    for line in page.lines() {
        if line.starts_with("### ") {
            tables = vec![String::new()];
        } else if let Some(heading) = line.strip_prefix("## ") {
            // `[listen]`, `[advertise]`: the rows below are keys of both. Lists of tables have
            // headings of level three, and rows with whole keys.
            let quoted = heading.split('`').skip(1).step_by(2);
            tables = quoted
                .map(|name| name.trim_matches(['[', ']']).to_owned())
                .collect();
        }
        let Some(row) = line.strip_prefix("| `") else {
            continue;
        };
        let Some((key, rest)) = row.split_once("` |") else {
            panic!("a row without a key: {line}");
        };
        let cells: Vec<String> = rest
            .trim_end_matches('|')
            .split('|')
            .map(|cell| cell.trim().to_owned())
            .collect();
        for table in &tables {
            let key = match table.as_str() {
                "" => key.to_owned(),
                table => format!("{table}.{key}"),
            };
            rows.push((key, cells.clone()));
        }
    }
    rows
}

#[test]
fn o_cfg_1_the_page_and_the_program_have_the_same_keys() {
    let mut there = BTreeSet::new();
    let table = Table::try_from(full()).expect("TOML");
    keys("", &table, &mut there);
    let page: BTreeSet<String> = rows().into_iter().map(|(key, _)| key).collect();
    let missing: Vec<_> = there.difference(&page).collect();
    let surplus: Vec<_> = page.difference(&there).collect();
    assert!(
        missing.is_empty(),
        "docs/reference/configuration.md lacks {missing:?}"
    );
    assert!(
        surplus.is_empty(),
        "docs/reference/configuration.md invents {surplus:?}"
    );
}

#[test]
fn o_cfg_1_every_row_has_default_range_meaning_and_extremes() {
    for (key, cells) in rows() {
        assert_eq!(
            cells.len(),
            4,
            "{key}: default, range, meaning, extremes: {cells:?}"
        );
        assert!(
            cells.iter().all(|cell| !cell.is_empty()),
            "{key}: {cells:?}"
        );
    }
}
