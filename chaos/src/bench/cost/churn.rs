//! Resident memory while clients open and leave sessions at a constant rate.

use super::Figures;
use crate::bench::calls::load::{self, Caller, Endpoint, failed};
use crate::bench::calls::systems::{Launcher, Route, System};
use crate::bench::numbers::median;
use crate::bench::report::Goal;
use crate::cluster::pontoon::Pontoon;
use crate::error::Error;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

/// Sessions per second: enough to fill a node's history of 100,000 sessions within the hour for which it keeps them.
const RATE: u32 = 30;

/// The largest growth that counts as flat, in MB per hour: 19 bytes per session at [`RATE`].
const GROWTH_MAX: f64 = 2.0;

/// Minutes until a node stops growing: it keeps the history of its sessions for an hour. The directory forgets a session after
/// 12 minutes.
const RETENTION_MINUTES: u32 = 60;

/// Timeout of one session. It limits the sessions in flight to 10 x [`RATE`].
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of samples in a printed series.
const PRINTED_MAX: usize = 12;

/// Measures [`super::Row::Churn`]: the fastest-growing process among the nodes and the sidecar.
pub(super) async fn measure(
    minutes: u32,
    launcher: &Launcher,
    figures: &mut Figures,
) -> Result<(), Error> {
    let system = launcher.start(Route::Pontoon).await?;
    let mut samples = Vec::new();
    let mut failures = 0;
    for minute in 1..=minutes {
        let errors = run_one_minute(&system.endpoint).await?;
        if let Some(first) = errors.first() {
            eprintln!(
                "churn: {} sessions failed; the first: {first}",
                errors.len()
            );
        }
        failures += errors.len() as u32;
        let sizes = resident_mb(&system)?;
        eprintln!("churn: minute {minute} of {minutes}, RSS of nodes and sidecar {sizes:.1?} MB");
        samples.push(sizes);
    }
    let sessions = minutes * 60 * RATE;
    figures.details.push(format!(
        "churn: {sessions} sessions at {RATE} per second, {failures} failed"
    ));
    let step = samples.len().div_ceil(PRINTED_MAX);
    let processes = samples.first().map_or(0, Vec::len);
    let mut worst = f64::NEG_INFINITY;
    for process in 0..processes {
        let series: Vec<f64> = samples.iter().map(|sizes| sizes[process]).collect();
        let name = match process + 1 {
            number if number < processes => format!("node {number}"),
            _ => "sidecar".to_owned(),
        };
        let printed: Vec<f64> = series
            .iter()
            .copied()
            .skip(step - 1)
            .step_by(step)
            .collect();
        let peak = series.iter().copied().fold(0.0, f64::max);
        let growth = growth_per_hour(&series);
        figures.details.push(format!(
            "churn: {name}, MB every {step} min: {printed:.0?}; peak {peak:.1} MB; growth {growth:.1} MB/h"
        ));
        worst = worst.max(growth);
    }
    let mut goal = Goal::at_most(
        "churn",
        "RSS growth in the second half, MB/h",
        worst,
        GROWTH_MAX,
    );
    if minutes < 2 * RETENTION_MINUTES {
        goal.what += " (run too short)";
        goal.met = false;
    }
    if failures > sessions / 100 {
        goal.what += " (over 1 % of sessions failed)";
        goal.met = false;
    }
    figures.record(goal);
    Ok(())
}

/// Opens sessions for one minute, and returns the errors of those that failed.
async fn run_one_minute(endpoint: &Endpoint) -> Result<Vec<Error>, Error> {
    let mut ticks = interval(Duration::from_secs(1) / RATE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sessions = JoinSet::new();
    for _ in 0..60 * RATE {
        ticks.tick().await;
        sessions.spawn(timeout(SESSION_TIMEOUT, session(endpoint.clone())));
    }
    let mut errors = Vec::new();
    while let Some(ended) = sessions.join_next().await {
        let result = ended.map_err(failed)?;
        errors.extend(result.map_err(failed).flatten().err());
    }
    Ok(errors)
}

/// Connects, makes one call, and closes the connection.
async fn session(endpoint: Endpoint) -> Result<(), Error> {
    let mut caller = Caller::connect(&endpoint).await?;
    caller.call(&load::message(16)).await.map(drop)
}

/// The resident memory of each node, then of the sidecar.
fn resident_mb(system: &System) -> Result<Vec<f64>, Error> {
    let nodes = system.cluster.iter().flat_map(Pontoon::processes);
    let sizes = nodes.chain(system.hops().pop()).map(|process| {
        let exited = || Error(format!("a process exited:\n{}", process.log_tail()));
        process
            .memory()
            .map(|bytes| bytes as f64 / 1e6)
            .ok_or_else(exited)
    });
    sizes.collect()
}

/// The growth from the third to the last quarter of at least four samples, one per minute. Medians ignore the spikes of
/// snapshots.
fn growth_per_hour(series: &[f64]) -> f64 {
    let quarter = series.len() / 4;
    let (third, last) = series[series.len() - 2 * quarter..].split_at(quarter);
    (median(last.iter().copied()) - median(third.iter().copied())) * 60.0 / quarter as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_ignores_warm_up_and_spikes() {
        let mut series: Vec<f64> = (0..120_u32)
            .map(|minute| f64::from(minute.min(12)))
            .collect();
        series[110] = 500.0;
        assert_eq!(growth_per_hour(&series), 0.0);
    }

    #[test]
    fn growth_reports_a_steady_leak() {
        let series: Vec<f64> = (0..120_u32).map(f64::from).collect();
        assert_eq!(growth_per_hour(&series), 60.0);
    }
}
