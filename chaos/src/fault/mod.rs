//! Fault injection for `pontoon-chaos run`.
//!
//! This file turns a scenario into a schedule of faults. [`target`] resolves their victims. [`injector`] injects and undoes
//! them, using `membership` and the cluster's disks, clocks and DNS server.

pub mod injector;
mod membership;
pub mod target;

use crate::error::Error;
use crate::scenario::{Fault, Harm, Nemesis, Scenario};
use pontoon_netem::seed::Seed;
use std::time::Duration;
use target::Target;

/// A fault whose target is valid.
#[derive(Clone, Debug)]
pub struct Planned {
    fault: Fault,
    target: Option<Target>,
    to: Option<Target>,
}

/// Returns all faults sorted by start time: the fixed ones, and those that the seed draws from `nemesis` and `weather`.
pub fn plan(scenario: &Scenario) -> Result<Vec<Planned>, Error> {
    let mut faults = scenario.fault.clone();
    let seed = |number| Seed::new(scenario.seed).fork(number);
    for (nemesis, number) in scenario.random_faults().zip([u64::MAX, u64::MAX - 1]) {
        faults.extend(draw(nemesis, seed(number)));
    }
    faults.sort_by_key(|fault| fault.at_ms);
    let planned = faults
        .into_iter()
        .map(|fault| Planned::new(fault, scenario));
    planned.collect()
}

/// Whether the seed's schedule can kill as many nodes and workers as the scenario expects.
pub fn has_expected_kills(scenario: &Scenario) -> Result<bool, Error> {
    let mut nodes = 0;
    let mut workers = 0;
    let topology = &scenario.topology;
    for planned in plan(scenario)? {
        let kills = matches!(
            planned.fault.harm,
            Harm::Kill | Harm::Damage | Harm::LoseDisk | Harm::Power
        );
        match planned.target.filter(|_| kills) {
            Some(Target::Node(_) | Target::Leader(_) | Target::Attached(..) | Target::AnyNode) => {
                nodes += 1
            }
            Some(Target::Worker(_) | Target::AnyWorker) => workers += 1,
            Some(Target::Nodes(_)) => nodes += topology.nodes,
            Some(Target::AllNodes) => nodes += scenario.node_names().len(),
            Some(Target::Region(_) | Target::AnyRegion) => {
                nodes += topology.nodes;
                workers += topology.workers;
            }
            Some(Target::Sidecar(_) | Target::AnySidecar | Target::Clients(_)) | None => {}
        }
    }
    Ok(nodes >= scenario.expect.node_kills && workers >= scenario.expect.worker_kills)
}

fn draw(nemesis: &Nemesis, mut seed: Seed) -> Vec<Fault> {
    let begins = (nemesis.from_ms..nemesis.until_ms).step_by(nemesis.every_ms.max(1) as usize);
    let faults = begins.map(|at_ms| {
        let fault = nemesis.harms[seed.below(nemesis.harms.len())].clone();
        Fault {
            at_ms,
            for_ms: fault.for_ms.or(Some(nemesis.for_ms)),
            ..fault
        }
    });
    faults.collect()
}

impl Planned {
    fn new(fault: Fault, scenario: &Scenario) -> Result<Self, Error> {
        let named = |error: Error| Error(format!("the fault at {} ms: {error}", fault.at_ms));
        let target = match fault.harm {
            Harm::RollingRestart => None,
            _ => Some(Target::parse(&fault.target, scenario).map_err(named)?),
        };
        let to = match fault.harm {
            Harm::Cut | Harm::CutOneWay | Harm::HalfOpen | Harm::Link => {
                Some(Target::parse(&fault.to, scenario).map_err(named)?)
            }
            _ => None,
        };
        for (harm, there, what) in [
            (
                Harm::Link,
                fault.link.is_some(),
                "set `link` to what the link becomes",
            ),
            (
                Harm::Names,
                fault.answer.is_some(),
                "set `answer` to what DNS answers",
            ),
            (
                Harm::Flood,
                fault.flood.is_some(),
                "set `flood` to what hostile clients do",
            ),
        ] {
            if fault.harm == harm && !there {
                return Err(named(Error(what.to_owned())));
            }
        }
        if fault.harm == Harm::Survive && !matches!(target, Some(Target::Region(_))) {
            return Err(named(Error(
                "survive: the target must be `region NAME`".into(),
            )));
        }
        Ok(Self { fault, target, to })
    }

    /// Its start time, relative to the start of the workload.
    pub fn at(&self) -> Duration {
        Duration::from_millis(self.fault.at_ms)
    }

    /// How long it lasts; `None` is until the end of the run.
    pub fn duration(&self) -> Option<Duration> {
        self.fault.for_ms.map(Duration::from_millis)
    }

    /// Whether a voter loses its log or its membership.
    pub(crate) fn costs_a_voter(&self) -> bool {
        matches!(
            self.fault.harm,
            Harm::Damage | Harm::LoseDisk | Harm::Remove
        )
    }

    pub(crate) fn description(&self) -> String {
        let to = match self.fault.to.as_str() {
            "" => String::new(),
            to => format!(" -> {to}"),
        };
        let harm = format!("{:?}", self.fault.harm).to_lowercase();
        let by = match (self.fault.answer, self.fault.flood) {
            (Some(answer), _) => format!(": {answer:?}").to_lowercase(),
            (_, Some(flood)) => format!(": {flood:?}").to_lowercase(),
            _ if self.fault.harm == Harm::Clock => format!(" by {} s", self.fault.by_s),
            _ => String::new(),
        };
        format!("{harm} {}{to}{by}", self.fault.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scenario(more: &str) -> Scenario {
        let text = format!(
            "about = \"x\"\nseed = 5\n[topology]\nregions = [\"a\", \"b\"]\nworkers = 2\n\
             [workload]\nmode = \"hold\"\nclients = 2\nrun_ms = 10\n{more}"
        );
        Scenario::parse(&text, &[]).unwrap()
    }

    #[test]
    fn same_seed_gives_the_same_schedule() {
        let nemesis = "[nemesis]\nfrom_ms = 0\nuntil_ms = 1000\nevery_ms = 100\nfor_ms = 50\n\
                       harms = [{ harm = \"kill\", target = \"any node\" }, \
                       { harm = \"pause\", target = \"any worker\" }]\n";
        let descriptions = || {
            let planned = plan(&scenario(nemesis)).unwrap();
            planned.iter().map(Planned::description).collect::<Vec<_>>()
        };
        assert_eq!(descriptions().len(), 10);
        assert_eq!(descriptions(), descriptions());
    }
}
