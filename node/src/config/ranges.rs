//! Validates the ranges of numeric configuration keys. Each error says what would break.

use super::raw::Raw;
use super::{ConfigError, bad};
use pontoon_proto::format::MIN_SERVED_FORMAT;

/// One number: its key and value, its range, and what breaks below and above.
struct Number {
    key: &'static str,
    value: u64,
    min: u64,
    max: u64,
    below: &'static str,
    above: &'static str,
}

/// Checks every number of the file.
pub(super) fn check(raw: &Raw) -> Result<(), ConfigError> {
    for (key, share, does) in [
        ("traces.share", raw.traces.share.unwrap_or(1.0), "traces"),
        ("log.calls", raw.log.calls, "logs"),
    ] {
        if !(0.0..=1.0).contains(&share) {
            return bad(format!(
                "{key} is {share}, not between 0 and 1: 0.01 {does} 1% of calls"
            ));
        }
    }
    for number in numbers(raw) {
        let Number {
            key,
            value,
            min,
            max,
            below,
            above,
        } = number;
        let why = match value {
            value if value < min => below,
            value if value > max => above,
            _ => continue,
        };
        return bad(format!(
            "{key} is {value}, not between {min} and {max}: {why}"
        ));
    }
    Ok(())
}

fn numbers(raw: &Raw) -> [Number; 20] {
    let limits = &raw.limits;
    [
        Number {
            key: "cluster.node_lost_after_ms",
            value: raw.cluster.node_lost_after_ms,
            min: 2_000,
            max: 600_000,
            below: "nodes send a heartbeat once a second, so a healthy node would be declared lost",
            above: "the sessions and slots of a dead node would be held for more than ten minutes",
        },
        Number {
            key: "cluster.node_dead_after_ms",
            value: raw.cluster.node_dead_after_ms,
            min: 10_000,
            max: 86_400_000,
            below: "a node that restarts would be replaced in its groups, and voters would move back and forth",
            above: "a group would run with one voter fewer for more than a day",
        },
        Number {
            key: "cluster.resume_without_quorum_ms",
            value: raw.cluster.resume_without_quorum_ms.unwrap_or(0),
            min: 0,
            max: 86_400_000,
            below: "a duration can't be negative",
            above: "a key that was revoked more than a day ago could still resume sessions",
        },
        Number {
            key: "cluster.credentials_without_quorum_ms",
            value: raw.cluster.credentials_without_quorum_ms.unwrap_or(0),
            min: 0,
            max: 86_400_000,
            below: "a duration can't be negative",
            above: "omit the key for no limit",
        },
        Number {
            key: "dns_service.ttl_seconds",
            value: u64::from(raw.dns_service.ttl_seconds),
            min: 1,
            max: 3_600,
            below: "clients would resolve the name again for every call",
            above: "clients would keep connecting to a failed region for more than an hour",
        },
        Number {
            key: "dns_service.answers_per_second",
            value: u64::from(raw.dns_service.answers_per_second),
            min: 10,
            max: 1_000_000,
            below: "a single resolver's normal load would be forced to TCP",
            above: "spoofed queries could make this node flood a victim",
        },
        Number {
            key: "authority.timeout_ms",
            value: raw.authority.timeout_ms,
            min: 100,
            max: 60_000,
            below: "requests to an authority in another region would time out",
            above: "callers would wait for more than a minute while it is down",
        },
        Number {
            key: "authority.cache_ms",
            value: raw.authority.cache_ms,
            min: 0,
            max: 600_000,
            below: "a duration can't be negative",
            above: "a credential that the authority has revoked could be used for more than ten minutes",
        },
        Number {
            key: "limits.header_list_bytes",
            value: u64::from(limits.header_list_bytes),
            min: 4_096,
            max: 1 << 20,
            below: "the headers of an ordinary gRPC call with a token would not fit",
            above: "every stream of every connection may cost that much memory",
        },
        Number {
            key: "limits.streams_max",
            value: u64::from(limits.streams_max),
            min: 1,
            max: 65_536,
            below: "no client could make a call",
            above: "one connection could use all of a node's memory",
        },
        Number {
            key: "limits.connections_max",
            value: limits.connections_max as u64,
            min: 1,
            max: 1_000_000,
            below: "no client could connect",
            above: "idle connections would take 20 GB of memory",
        },
        Number {
            key: "limits.handshake_ms",
            value: limits.handshake_ms,
            min: 100,
            max: 120_000,
            below: "distant clients could not complete their handshake",
            above: "unresponsive connections would block other clients",
        },
        Number {
            key: "limits.idle_ms",
            value: limits.idle_ms.unwrap_or(30_000),
            min: 1_000,
            max: 86_400_000,
            below: "clients would be disconnected between two calls, and lose the session of the connection",
            above: "unused connections would stay open for more than a day",
        },
        Number {
            key: "limits.http1_idle_ms",
            value: limits.http1_idle_ms.unwrap_or(30_000),
            min: 1_000,
            max: 86_400_000,
            below: "clients would be disconnected between two calls, and lose the session of the connection",
            above: "unused connections would stay open for more than a day",
        },
        Number {
            key: "limits.memory_bytes",
            value: limits.memory_bytes.unwrap_or(1 << 30),
            min: 64 << 20,
            max: 1 << 42,
            below: "one request of 32 MiB would take most of it",
            above: "clients could send more data than fits in memory",
        },
        Number {
            key: "limits.window_bytes",
            value: limits.window_bytes.unwrap_or(1 << 30),
            min: 1 << 20,
            max: 1 << 40,
            below: "an intercontinental stream would be limited to 3 MB/s",
            above: "peers could send more data than fits in memory",
        },
        Number {
            key: "limits.buffer_bytes",
            value: limits.buffer_bytes,
            min: 128 << 20,
            max: 1 << 40,
            below: "one request of 32 MiB would take all of its tenant's share",
            above: "clients could send more data than fits in memory",
        },
        Number {
            key: "limits.drain_notice_ms",
            value: limits.drain_notice_ms.unwrap_or(0),
            min: 0,
            max: 600_000,
            below: "a duration can't be negative",
            above: "each node shutdown would take more than ten minutes",
        },
        Number {
            key: "limits.drain_deadline_ms",
            value: limits.drain_deadline_ms.unwrap_or(1_000),
            min: 1_000,
            max: 86_400_000,
            below: "each restart would abort even short calls",
            above: "one stream could delay a shutdown for more than a day",
        },
        Number {
            key: "cluster.max_format",
            value: u64::from(raw.cluster.max_format.unwrap_or(u16::MAX)),
            min: u64::from(MIN_SERVED_FORMAT),
            max: u64::from(u16::MAX),
            below: "this release serves no older format: remove the setting from all nodes, and for an upgrade without downtime let the last release raise the format first (see docs/upgrading.md)",
            above: "formats have 16 bits",
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::super::tests::load;

    #[test]
    fn o_cfg_1_a_number_out_of_range_is_named_with_its_range_and_the_reason() {
        let cases = [
            (
                "cluster.node_lost_after_ms",
                1_999,
                2_000,
                "heartbeat once a second",
            ),
            ("cluster.node_lost_after_ms", 600_001, 600_000, "dead node"),
            (
                "cluster.resume_without_quorum_ms",
                86_400_001,
                86_400_000,
                "revoked",
            ),
            ("dns_service.ttl_seconds", 0, 1, "for every call"),
            ("dns_service.ttl_seconds", 3_601, 3_600, "an hour"),
            ("dns_service.answers_per_second", 9, 10, "to TCP"),
            (
                "dns_service.answers_per_second",
                1_000_001,
                1_000_000,
                "flood",
            ),
            ("limits.header_list_bytes", 4_095, 4_096, "would not fit"),
            ("limits.header_list_bytes", 1_048_577, 1_048_576, "memory"),
            ("limits.streams_max", 0, 1, "no client"),
            ("limits.streams_max", 65_537, 65_536, "one connection"),
            ("limits.connections_max", 0, 1, "no client"),
            ("limits.connections_max", 1_000_001, 1_000_000, "20 GB"),
            ("limits.handshake_ms", 99, 100, "distant clients"),
            (
                "limits.handshake_ms",
                120_001,
                120_000,
                "unresponsive connections",
            ),
            ("limits.idle_ms", 999, 1_000, "between two calls"),
            ("limits.idle_ms", 86_400_001, 86_400_000, "more than a day"),
            (
                "limits.window_bytes",
                1_048_575,
                1_048_576,
                "intercontinental",
            ),
            ("limits.drain_notice_ms", 600_001, 600_000, "ten minutes"),
        ];
        for (key, wrong, nearest, why) in cases {
            let set = |value: u64| {
                let (table, name) = key.split_once('.').unwrap();
                load(|file| match table {
                    "cluster" => file.replace("[cluster]", &format!("[cluster]\n{name} = {value}")),
                    table => format!("{file}[{table}]\n{name} = {value}\n"),
                })
            };
            let error = set(wrong).unwrap_err();
            assert!(
                error
                    .0
                    .starts_with(&format!("{key} is {wrong}, not between ")),
                "{error}"
            );
            assert!(error.0.contains(why), "{error}");
            set(nearest).unwrap();
        }
    }
}
