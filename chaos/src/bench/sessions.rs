//! `bench sessions`: the latency of opening and resuming a session.
//!
//! Each round opens a session on a new connection and makes one more call in it. Then it resumes the session over new
//! connections, first at the same node and then at another one. The steps are interleaved, so noise on the machine affects
//! them equally. Finally the directory's leader is killed repeatedly, and a session is resumed right after each kill.

use super::CommonOptions;
use super::calls::load::{self, Caller, Endpoint};
use super::calls::systems::{Launcher, Route, System};
use super::disk::{self, Disk};
use super::numbers::percentile;
use super::report::{self, Goal};
use crate::cluster::NODES;
use crate::error::Error;
use crate::net::{self, local};
use http::HeaderValue;
use pontoon_net::clock;
use serde::Serialize;
use std::time::Duration;

/// Delay between closing a connection and the next call: the time that a client needs to notice and reconnect.
const AWAY: Duration = Duration::from_millis(20);

/// Time after which every node knows the successor of a killed leader.
const SETTLED: Duration = Duration::from_millis(1_500);

/// The arguments of this benchmark.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Number of sessions to open and resume
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u32).range(10..=10_000))]
    pub rounds: u32,
    /// Number of spare tunnels that the sidecar keeps for each node
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=64))]
    pub spare_tunnels: u32,
    /// Number of times to kill the leader
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u32).range(1..=200))]
    pub kills: u32,
    /// Options of all benchmarks.
    #[command(flatten)]
    pub common: CommonOptions,
}

/// The results.
#[derive(Clone, Debug, Serialize)]
struct Figures {
    date: String,
    machine: String,
    rounds: u32,
    disk: Disk,
    rows: Vec<Row>,
    goals: Vec<Goal>,
}

/// The latencies of one step.
#[derive(Clone, Debug, Serialize)]
struct Row {
    step: Step,
    p50_us: u32,
    p99_us: u32,
}

/// The steps of a round. Each is timed from the request to the end of the response, on an established connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
enum Step {
    /// The first call, which opens the session.
    Open,
    /// The next call on the same connection.
    Pinned,
    /// The first resume, on another connection to the same node.
    Here,
    /// The second resume at the same node.
    Again,
    /// A resume at another node.
    Elsewhere,
    /// A TCP connection to a worker port.
    Dial,
    /// A resume at another node, just after the directory's leader was killed.
    Failover,
}

const STEPS: [(Step, &str); 7] = [
    (Step::Open, "open"),
    (Step::Pinned, "next call"),
    (Step::Here, "resumed at the same node"),
    (Step::Again, "resumed again at the same node"),
    (Step::Elsewhere, "resumed at another node"),
    (Step::Dial, "TCP connect"),
    (Step::Failover, "resumed just after the leader was killed"),
];

/// Runs the benchmark, and returns its results as text.
pub async fn run(options: &Options) -> Result<String, Error> {
    let disk = disk::measure(&options.common.home()?, AWAY)?;
    let mut launcher = Launcher::new(&options.common)?;
    launcher.spares = options.spare_tunnels;
    let mut system = launcher.start(Route::Pontoon).await?;
    let mut took: [Vec<u32>; STEPS.len()] = std::array::from_fn(|_| Vec::new());
    for _ in 0..options.rounds {
        for (seen, one) in took.iter_mut().zip(round(&system).await?) {
            seen.push(one);
        }
    }
    for _ in 0..options.kills {
        took[STEPS.len() - 1].push(failover(&mut system).await?);
    }
    let rows: Vec<Row> = STEPS
        .iter()
        .zip(&mut took)
        .map(|((step, _), seen)| {
            seen.sort_unstable();
            Row {
                step: *step,
                p50_us: percentile(seen, 0.5),
                p99_us: percentile(seen, 0.99),
            }
        })
        .collect();
    let figures = Figures {
        date: clock::today(),
        machine: report::machine(),
        rounds: options.rounds,
        disk,
        goals: goals(&rows, disk),
        rows,
    };
    Ok(options.common.format(&figures, figures.text()))
}

/// Runs one round, and returns the latency of each of its steps in microseconds.
async fn round(system: &System) -> Result<[u32; STEPS.len() - 1], Error> {
    let Some(cluster) = &system.cluster else {
        return Err(Error("there is no cluster".to_owned()));
    };
    let message = load::message(16);
    let there = Endpoint {
        port: cluster.client(1),
        ..system.endpoint.clone()
    };
    let mut first = Caller::join(&system.endpoint, None).await?;
    let (open, id) = first.call_timed(&message).await?;
    // The same pause as before the other steps, because a process is slower after sleeping.
    tokio::time::sleep(AWAY).await;
    let (pinned, _) = first.call_timed(&message).await?;
    drop(first);
    let resume = async |endpoint: &Endpoint| {
        let mut caller = reconnect(endpoint, &id).await?;
        let (took, same) = caller.call_timed(&message).await?;
        if same == id {
            Ok(took)
        } else {
            Err(Error("a session was resumed under another id".to_owned()))
        }
    };
    let here = resume(&system.endpoint).await?;
    let again = resume(&system.endpoint).await?;
    let elsewhere = resume(&there).await?;
    let began = clock::now();
    net::dial(local(cluster.worker(0)))
        .await
        .map_err(load::failed)?;
    Ok([open, pinned, here, again, elsewhere, load::micros(began)])
}

/// Kills the leader, and returns the latency of a resume at another node, in microseconds.
async fn failover(system: &mut System) -> Result<u32, Error> {
    let Some(cluster) = &mut system.cluster else {
        return Err(Error("there is no cluster".to_owned()));
    };
    cluster.wait_until_healthy().await?;
    tokio::time::sleep(SETTLED).await;
    let leader = cluster.wait_until_healthy().await?.leader;
    let [here, there] = [leader, (leader + 1) % NODES].map(|node| Endpoint {
        port: cluster.client(node),
        ..system.endpoint.clone()
    });
    let message = load::message(16);
    let (_, id) = Caller::join(&here, None)
        .await?
        .call_timed(&message)
        .await?;
    // Wait until the directory has recorded that the session has no client.
    tokio::time::sleep(AWAY).await;
    cluster.kill(leader);
    let mut caller = reconnect(&there, &id).await?;
    let (took, _) = caller.call_timed(&message).await?;
    cluster.restart(leader)?;
    Ok(took)
}

/// Waits for the reconnect delay, and opens a new connection for calls in session `id`.
async fn reconnect(endpoint: &Endpoint, id: &HeaderValue) -> Result<Caller, Error> {
    tokio::time::sleep(AWAY).await;
    Caller::join(endpoint, Some(id)).await
}

/// Evaluates the goals. `rows` has one row for each of [`STEPS`].
fn goals(rows: &[Row], disk: Disk) -> Vec<Goal> {
    let ms = |us: u32| f64::from(us) / 1e3;
    let p50 = |step: Step| ms(rows[step as usize].p50_us);
    let syncs = 2.0 * disk.fdatasync_p50_us as f64 / 1e3;
    let open = p50(Step::Open) - syncs;
    let slow_open = ms(rows[Step::Open as usize].p99_us);
    let mut goals = vec![
        Goal::at_most("open", "open, p50 ms beyond 2 fdatasync", open, 1.5),
        Goal::at_most("open", "open, p99 ms", slow_open, 25.0),
    ];
    for (step, which) in [(Step::Here, "first"), (Step::Again, "later")] {
        let what = format!("{which} resume at the same node, p50 ms beyond a call");
        let added = p50(step) - p50(Step::Pinned);
        goals.push(Goal::at_most("resume", what, added, 0.3));
    }
    for (step, which) in [
        (Step::Elsewhere, "elsewhere"),
        (Step::Failover, "after a kill"),
    ] {
        let what = format!("resume {which}, p50 ms beyond a call and a dial");
        let added = p50(step) - p50(Step::Pinned) - p50(Step::Dial);
        goals.push(Goal::at_most("resume", what, added, 1.0));
    }
    goals
}

impl Figures {
    fn text(&self) -> String {
        let rows = STEPS.iter().zip(&self.rows).map(|((_, name), row)| {
            vec![
                (*name).to_owned(),
                format!("{:.3}", f64::from(row.p50_us) / 1e3),
                format!("{:.3}", f64::from(row.p99_us) / 1e3),
            ]
        });
        format!(
            "{}, {}; {} rounds; fdatasync of 4 KiB: p50 {} us, p99 {} us\n\n{}\n{}",
            self.date,
            self.machine,
            self.rounds,
            self.disk.fdatasync_p50_us,
            self.disk.fdatasync_p99_us,
            report::table(&["step", "p50 ms", "p99 ms"], &rows.collect::<Vec<_>>()),
            report::goals(&self.goals),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resume_overhead_is_relative_to_a_pinned_call() {
        let row = |step, p50_us| Row {
            step,
            p50_us,
            p99_us: 30_000,
        };
        let rows = [
            row(Step::Open, 1_800),
            row(Step::Pinned, 1_000),
            row(Step::Here, 2_800),
            row(Step::Again, 1_200),
            row(Step::Elsewhere, 2_200),
            row(Step::Dial, 100),
            row(Step::Failover, 2_050),
        ];
        let disk = Disk {
            fdatasync_p50_us: 200,
            fdatasync_p99_us: 1,
        };
        let met: Vec<bool> = goals(&rows, disk).iter().map(|goal| goal.met).collect();
        assert_eq!(met, [true, false, false, true, false, true]);
    }
}
