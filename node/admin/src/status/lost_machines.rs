//! Words the finding about machines that have left without a drain (O-WRN-4).

use super::Facts;
use crate::view::machine_name;
use pontoon_findings::Kind;
use pontoon_health::{Departure, ModelHashes};
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Models;
use pontoon_raft::catalog::command::VersionState;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// An older loss is only a note.
const WARNING_FOR: Duration = Duration::from_secs(60 * 60);

const NAMED_MAX: usize = 3;

impl Facts {
    /// The warning about recent losses, and the note about older ones.
    pub(super) fn lost_machines(&self) -> [Option<pb::Warning>; 2] {
        let Self {
            catalog,
            losses,
            now,
            ..
        } = self;
        let mut known = BTreeMap::new();
        let is_active = |Departure { machine, .. }: &&Departure| {
            let version = catalog.version(machine.version);
            let can_forget = |models: &&Arc<Models>| models.only().is_empty();
            let models = catalog.models(machine.version).filter(can_forget);
            version.is_some_and(|version| version.state == VersionState::Active)
                && models.is_none_or(|models| {
                    machine.has_any_of(
                        known
                            .entry(machine.version)
                            .or_insert_with(|| ModelHashes::from(&**models)),
                    )
                })
        };
        let named = losses.iter().filter(is_active).filter_map(|loss| {
            Some((
                loss,
                catalog.qualified_name(catalog.function(loss.machine.function)?.id),
            ))
        });
        let (recent, older): (Vec<_>, Vec<_>) =
            named.partition(|(loss, _)| *now - loss.at < WARNING_FOR);
        [finding(&recent, *now, true), finding(&older, *now, false)]
    }
}

/// Each of the `losses` has the name of its function.
fn finding(
    losses: &[(&Departure, String)],
    now: Instant,
    affects_calls: bool,
) -> Option<pb::Warning> {
    let count = match losses.len() {
        0 => return None,
        1 => "1 machine has".to_owned(),
        count => format!("{count} machines have"),
    };
    let named = &losses[..losses.len().min(NAMED_MAX)];
    let mut parts = Vec::from_iter(
        named
            .iter()
            .map(|(loss, function)| describe(loss, function, now)),
    );
    if let more @ 1.. = losses.len() - named.len() {
        parts.push(format!("and {more} more"));
    }
    let machines = named.iter().map(|(loss, _)| &loss.machine);
    let names = Vec::from_iter(machines.map(|one| machine_name(&one.name, &one.host)));
    Some(pb::Warning {
        function_id: String::new(),
        model: String::new(),
        what: format!("{count} left without a drain: {}", parts.join("; ")),
        cure: "check its network, and start its server or sidecar if that has stopped; or add another worker for the same model"
            .to_owned(),
        kind: Kind::LostMachines.into(),
        subject: names.join(", "),
        affects_calls,
        is_problem: false,
    })
}

fn describe(loss: &Departure, function: &str, now: Instant) -> String {
    let machine = &loss.machine;
    let place = match machine.host.as_str() {
        host if host.is_empty() || host == machine.name => String::new(),
        host => format!(" on {host}"),
    };
    let ago = match (now - loss.at).as_secs() {
        seconds @ ..60 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    };
    format!(
        "{} of function {function}{place}, {ago} ago ({})",
        machine.name, loss.reason
    )
}
