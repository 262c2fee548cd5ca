//! Words the warnings about calls: those of [`rows`](super::rows), and those of workers. [`state`] decides about them.

use super::rows::Rows;
use super::unserved::forget_command;
use super::{CallFacts, FunctionStatus, saves, state};
use crate::view;
use pontoon_findings::Kind;
use pontoon_health::{Problem, Restart, Suspect, Trouble};
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::Catalog;

const RESTART_WORKER: &str =
    "if a server hangs, restart it; `pontoon sidecar --canary` does that by itself";

/// The function or model of a row.
pub(super) struct Subject<'a> {
    pub(super) function_id: FunctionId,
    pub(super) function: &'a str,
    /// Its name in sentences.
    pub(super) qualified: &'a str,
    /// Empty for the function's own row.
    pub(super) model: &'a str,
    /// The command that forgets the model, if it is only remembered.
    pub(super) forget: Option<String>,
}

impl CallFacts {
    pub(super) fn warnings(&self, rows: &Rows<'_>) -> Vec<pb::Warning> {
        let catalog = &self.catalog;
        let mut warnings = Vec::new();
        for (&(id, model), row) in rows {
            if !state::kinds_of(&row.status).is_empty() {
                let subject = Subject {
                    function_id: id,
                    function: catalog.function(id).map_or("", |function| &function.name),
                    qualified: &catalog.qualified_name(id),
                    model,
                    forget: forget_command(catalog, id, model),
                };
                warnings.extend(of_row(&subject, &row.status));
            }
        }
        warnings.extend(self.worker_warnings(catalog));
        warnings
    }

    fn worker_warnings(&self, catalog: &Catalog) -> Vec<pb::Warning> {
        let mut warnings = Vec::new();
        for directory in &self.directories {
            warnings.extend(directory.workers().filter_map(|worker| {
                let problem = self.problems.get(&worker.id)?;
                let trouble = problem.trouble(self.is_hung(worker, problem))?;
                let function = &catalog.qualified_name(catalog.function(worker.function)?.id);
                let suspect = self.suspects.get(&worker.id).cloned();
                Some(of_worker(
                    view::machine(directory, worker),
                    function,
                    trouble,
                    problem,
                    suspect,
                ))
            }));
            warnings.extend(saves::warnings(catalog, directory));
        }
        warnings
    }
}

fn of_worker(
    (name, place): (String, String),
    function: &str,
    trouble: Trouble,
    problem: &Problem,
    suspect: Option<Suspect>,
) -> pb::Warning {
    let state = match trouble {
        Trouble::Ejected => "is ejected",
        Trouble::SlowOrHung => "is slow or hung",
        Trouble::Stalled => "has stalled",
        Trouble::Failing if problem.is_unauthorized => "rejects calls",
        Trouble::Failing => "fails",
    };
    let cure = match trouble {
        _ if problem.is_unauthorized => {
            "if its server wants an API key, give that to its sidecar with `--server-key-file`; after a change, restart the sidecar"
        }
        _ if let Some(restart) = problem.restart() => restart_advice(restart),
        Trouble::Ejected => {
            "see the worker's log and its GPU; it returns to service by itself once it works"
        }
        Trouble::SlowOrHung | Trouble::Stalled => RESTART_WORKER,
        Trouble::Failing => "see the worker's log and its GPU",
    };
    let suspect = suspect.filter(|_| matches!(trouble, Trouble::Ejected | Trouble::Failing));
    pb::Warning {
        what: format!(
            "worker {name} of function {function}{place} {state}: {problem}{}",
            user_of(suspect.as_ref())
        ),
        kind: Kind::Worker.into(),
        subject: name,
        cure: with_requests_first(suspect.as_ref(), cure),
        affects_calls: true,
        ..Default::default()
    }
}

fn restart_advice(restart: Restart) -> &'static str {
    match restart {
        Restart::UnlessCanaryPasses => {
            "see the worker's log and its GPU; its sidecar restarts it unless it works or its canary passes within `--dead-after`"
        }
        Restart::WhenIdle => {
            "see the worker's log and its GPU; its sidecar restarts it after `--dead-after` without sessions and calls, or \
             regardless of those with `--canary`"
        }
        Restart::Unsupervised => {
            "see the worker's log and its GPU; nothing will restart it, so do that if it doesn't recover. A sidecar that runs the \
             server's command does that by itself with `--canary`"
        }
        Restart::EjectionOff => {
            "see the worker's log and its GPU; nothing will restart it, because with `--eject off` only a stall runs a `--canary`"
        }
    }
}

/// The clause that names the only user with failures.
fn user_of(suspect: Option<&Suspect>) -> String {
    suspect.map_or_else(String::new, |user| {
        format!("; all failed calls are from {}", user.name)
    })
}

/// Without other users, a user's failures are no evidence against the requests.
fn with_requests_first(suspect: Option<&Suspect>, cure: &str) -> String {
    match suspect.filter(|user| user.has_other_users) {
        Some(Suspect { name, .. }) => {
            format!(
                "first check the requests of {name}, which the server may not support; then {cure}"
            )
        }
        None => cure.to_owned(),
    }
}

/// The warnings of a row.
pub(super) fn of_row(row: &Subject<'_>, status: &FunctionStatus) -> Vec<pb::Warning> {
    let Subject {
        function,
        qualified,
        model,
        ..
    } = *row;
    let failures = &status.failures;
    let suspect = failures.suspect.as_ref().filter(|_| failures.counted() > 0);
    let wait = if status.waiting == 1 {
        "call waits"
    } else {
        "calls wait"
    };
    let (subject, model) = match model {
        "" => (function, String::new()),
        model => (model, format!(" for model {model}")),
    };
    let cause = match failures.cause.as_str() {
        cause if cause.is_empty() || failures.counted() == 0 => String::new(),
        cause => format!(" (the last: {cause})"),
    };
    let warning = |kind: Kind| {
        let (problem, cure) = describe(&kind, status);
        let cure = match (&kind, &row.forget) {
            (Kind::NoWorker, Some(command)) => {
                format!("{cure}; if the model is retired, run `{command}`")
            }
            (Kind::NoWorker | Kind::WaitingCalls | Kind::Hung, _) => cure.to_owned(),
            _ => with_requests_first(suspect, cure),
        };
        pb::Warning {
            function_id: row.function_id.to_string(),
            model: row.model.to_owned(),
            what: format!(
                "function {qualified} {problem}{model}: {} {wait}, {} failed in 5 min{cause}{}",
                status.waiting,
                failures.counted(),
                user_of(suspect)
            ),
            cure,
            kind: kind.into(),
            subject: subject.to_owned(),
            affects_calls: true,
            is_problem: false,
        }
    };
    state::kinds_of(status).into_iter().map(warning).collect()
}

/// The condition of a row, and its fix.
fn describe(kind: &Kind, status: &FunctionStatus) -> (&'static str, &'static str) {
    const START_WORKER: &str =
        "start a worker, or check its sidecar with `pontoon sidecar --check`";
    match kind {
        Kind::NoWorker if status.workers > 0 => (
            "has no ready worker",
            "see its workers' states in `pontoon worker list`; `pontoon worker undrain` returns a drained one to service",
        ),
        Kind::NoWorker => ("has no ready worker", START_WORKER),
        Kind::WaitingCalls if status.lacks_worker && !status.is_recycling => {
            ("has a version without a ready worker", START_WORKER)
        }
        Kind::WaitingCalls if status.slots_used < status.slots => (
            "has free slots that its waiting calls may not use",
            "see `pontoon worker list` for ejected workers, and `pontoon version list -o wide` for limits",
        ),
        Kind::WaitingCalls => (
            "has no free slot",
            "start more workers, or raise the slots with `pontoon version set --slots`",
        ),
        Kind::Hung => ("has only workers that are slow or hung", RESTART_WORKER),
        _ => (
            "has failed calls",
            "see the `call` lines in the nodes' logs, and the workers' logs",
        ),
    }
}
