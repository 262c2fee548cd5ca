//! Formats the results of `bench calls` as tables, and evaluates its goals.

use super::systems::BASELINE;
use super::{Cost, Figures, Latency, connections, memory, tokens};
use crate::bench::report::{self, Goal};

/// The row of another system under the same load as ours, if it was measured.
fn beside<'a>(rows: &'a [Cost], ours: &Cost, name: &str) -> Option<&'a Cost> {
    let mut rows = rows.iter();
    rows.find(|row| row.system == name && row.load == ours.load && row.cpu_us > 0.0)
}

/// The message size from which CPU goals are checked here. `bench cost` has the goals for small messages.
const LARGE: u32 = 65_536;

impl Figures {
    /// The goals for which both compared systems were measured.
    pub(super) fn goals(&self) -> Vec<Goal> {
        let mut goals = self.of_cost();
        goals.extend(self.of_latency());
        goals.extend(connections::goals(&self.connections_with_a_call));
        goals.extend(self.of_stream());
        goals.extend(memory::goals(&self.memory));
        goals.extend(tokens::goals(&self.tokens));
        goals.extend(self.of_http1());
        goals
    }

    fn of_cost(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        for ours in self.cost.iter().filter(|row| row.system == "pontoon") {
            if let Some(baseline) = beside(&self.cost, ours, BASELINE) {
                let what = format!("CPU, node + sidecar / baseline, {}", ours.load);
                let value = (ours.cpu_us + ours.second_us) / (baseline.cpu_us + baseline.second_us);
                goals.push(Goal::at_most("cost", what, value, 1.1));
            }
            if ours.load.bytes >= LARGE
                && let Some(haproxy) = beside(&self.cost, ours, "haproxy")
            {
                let what = format!("CPU, node / haproxy, {}", ours.load);
                goals.push(Goal::at_most("cost", what, ours.cpu_us / haproxy.cpu_us, 0.6).aim());
            }
        }
        goals
    }

    fn of_latency(&self) -> Vec<Goal> {
        let find = |name: &str, load: &str| -> Option<&Latency> {
            let mut rows = self.latency.iter();
            rows.find(|row| row.system == name && row.load == load)
        };
        let mut goals = Vec::new();
        for ours in self.latency.iter().filter(|row| row.system == "pontoon") {
            let Some(direct) = find("direct", ours.load) else {
                continue;
            };
            if let Some(chain) = find("forwarder + tcp copy", ours.load) {
                let of =
                    |part: &str| format!("added {part} latency / minimal proxies, {}", ours.load);
                let p50 = (ours.p50_us - direct.p50_us) / (chain.p50_us - direct.p50_us);
                // Tail latencies are too noisy to subtract from each other, so both are relative to the direct median.
                let p99 = (ours.p99_us - direct.p50_us) / (chain.p99_us - direct.p50_us);
                goals.push(Goal::at_most("latency", of("p50"), p50, 1.3));
                goals.push(Goal::at_most("latency", of("p99"), p99, 2.0));
            }
            let added = (ours.p50_us - direct.p50_us) / 1e3;
            let what = format!("added p50 latency, ms, {}", ours.load);
            goals.push(Goal::at_most("latency", what, added, 0.2).aim());
        }
        goals
    }

    fn of_stream(&self) -> impl Iterator<Item = Goal> {
        let find = |name: &str| self.stream.iter().find(|row| row.system == name);
        let goal = |name: &str, least| {
            let what = format!("throughput / {name}");
            let value = find("pontoon")?.mb_per_second / find(name)?.mb_per_second;
            Some(Goal::at_least("stream", what, value, least))
        };
        let required = goal("forwarder + tcp copy", 1.0).into_iter();
        required.chain(goal("direct", 0.76).map(Goal::aim))
    }

    fn of_http1(&self) -> impl Iterator<Item = Goal> {
        let ours = self.http1.iter().filter(|row| row.system == "pontoon");
        let large = ours.filter(|row| row.load.bytes >= LARGE);
        let goals = large.filter_map(|ours| {
            let bytes = ours.load.bytes;
            let what = format!("CPU, node / nginx, HTTP/1.1, {bytes} B");
            let value = ours.cpu_us / beside(&self.http1, ours, "nginx")?.cpu_us;
            let goal = |most| Goal::at_most("http1", &what, value, most);
            Some([goal(1.2), goal(1.0).aim()])
        });
        goals.flatten()
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!(
            "{}, {}; median of {} x {} ms\n",
            self.date, self.machine, self.rounds, self.span_ms
        );
        let mut add = |heads: &[&str], rows: Vec<Vec<String>>| {
            if !rows.is_empty() {
                text += "\n";
                text += &report::table(heads, &rows);
            }
        };
        let behind = |name: &str, cost: f64| {
            if name.starts_with("pontoon") || name == BASELINE {
                format!("{cost:.1}")
            } else {
                String::new()
            }
        };
        for (streams, rows) in [("streams", &self.cost), ("http/1.1", &self.http1)] {
            let rows = rows.iter().map(|row| {
                vec![
                    row.system.to_owned(),
                    row.load.bytes.to_string(),
                    row.load.streams.to_string(),
                    row.load.connections.to_string(),
                    format!("{:.0}", row.per_second),
                    format!("{:.1}", row.cpu_us),
                    behind(row.system, row.second_us),
                ]
            });
            let heads = [
                "system",
                "bytes",
                streams,
                "connections",
                "calls/s",
                "cpu us/call",
                "sidecar",
            ];
            add(&heads, rows.collect());
        }
        let rows = self.latency.iter().map(|row| {
            vec![
                row.system.to_owned(),
                row.load.to_owned(),
                format!("{:.3}", row.p50_us / 1e3),
                format!("{:.3}", row.p99_us / 1e3),
            ]
        });
        add(&["system", "load", "p50 ms", "p99 ms"], rows.collect());
        let rows = self.connections_with_a_call.iter().map(|row| {
            vec![
                row.system.to_owned(),
                row.at_once.to_string(),
                format!("{:.0}", row.per_second),
                format!("{:.0}", row.cpu_us),
            ]
        });
        let heads = ["system", "clients", "connections/s", "cpu us"];
        add(&heads, rows.collect());
        let rows = self.stream.iter().map(|row| {
            vec![
                row.system.to_owned(),
                format!("{:.0}", row.mb_per_second),
                format!("{:.0}", row.cpu_us_per_mb),
            ]
        });
        add(&["system", "MB/s each way", "cpu us/MB"], rows.collect());
        let rows = self.memory.iter().map(|row| {
            vec![
                row.system.to_owned(),
                row.connections.to_string(),
                format!("{:.1}", row.idle_kib),
                format!("{:.1}", row.called_kib),
            ]
        });
        let heads = ["system", "connections", "idle KiB", "after a call KiB"];
        add(&heads, rows.collect());
        let rows = self.tokens.iter().map(|row| {
            vec![
                row.protocol.to_owned(),
                row.answers.to_string(),
                format!("{:.1}", row.node_kib),
                format!("{:.1}", row.sidecar_kib),
                format!("{:.1}", row.cpu_us),
            ]
        });
        let heads = [
            "protocol",
            "streams",
            "node KiB",
            "sidecar KiB",
            "cpu us/token",
        ];
        add(&heads, rows.collect());
        let goals = report::goals(&self.goals);
        if goals.is_empty() {
            text
        } else {
            text + "\n" + &goals
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Load;
    use super::*;

    fn cost(system: &'static str, streams: u32, cpu_us: f64, second_us: f64) -> Cost {
        Cost {
            system,
            load: Load {
                bytes: 16,
                streams,
                connections: 4,
            },
            per_second: 1.0,
            cpu_us,
            second_us,
        }
    }

    #[test]
    fn baseline_is_compared_under_the_same_load() {
        let figures = Figures {
            cost: vec![
                cost(BASELINE, 256, 1.0, 1.0),
                cost(BASELINE, 32, 15.0, 5.0),
                cost("pontoon", 32, 20.0, 10.0),
            ],
            ..Figures::default()
        };
        let goals = figures.goals();
        let seen: Vec<_> = goals.iter().map(|goal| (goal.value, goal.met)).collect();
        assert_eq!(seen, [(1.5, false)]);
    }
}
