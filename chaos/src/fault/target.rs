//! Parses the target of a fault, and resolves it to processes and links when the fault is injected.
//!
//! ```text
//! node NAME           one node                worker NAME     one worker
//! nodes REGION        all nodes of a region   sidecar NAME    one sidecar
//! leader GROUP        the group's leader      clients REGION  the clients of a region
//! attached NAME N     the Nth node at which the worker is attached
//! region REGION       everything in it        all nodes
//! any node, any worker, any sidecar, any region: random; the two ends of a link always differ
//! ```

use crate::cluster::world::World;
use crate::error::Error;
use crate::scenario::Scenario;
use pontoon_netem::Site;
use pontoon_netem::seed::Seed;
use std::time::Duration;

/// A target, as a scenario names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Node(usize),
    Nodes(usize),
    Worker(usize),
    Sidecar(usize),
    Clients(usize),
    Region(usize),
    Leader(String),
    Attached(usize, usize),
    AllNodes,
    AnyNode,
    AnyWorker,
    AnySidecar,
    AnyRegion,
}

impl Target {
    pub(super) fn parse(text: &str, scenario: &Scenario) -> Result<Self, Error> {
        let node = |name: &str| {
            let names = scenario.node_names();
            let found = names.iter().position(|node| node == name);
            found.ok_or_else(|| Error(format!("there is no node {name}")))
        };
        let worker = |name: &str| {
            let (region, number) = name.rsplit_once('-').unwrap_or((name, ""));
            let number = number.parse::<usize>().ok();
            let per = scenario.topology.workers;
            let number = number.filter(|number| (1..=per).contains(number));
            let region = scenario.region(region)?;
            let number = number.ok_or_else(|| Error(format!("there is no worker {name}")))?;
            Ok::<_, Error>(region * per + number - 1)
        };
        let words: Vec<&str> = text.split_whitespace().collect();
        Ok(match words[..] {
            ["node", name] => Self::Node(node(name)?),
            ["nodes", name] => Self::Nodes(scenario.region(name)?),
            ["worker", name] => Self::Worker(worker(name)?),
            ["sidecar", name] => Self::Sidecar(worker(name)?),
            ["clients", name] => Self::Clients(scenario.region(name)?),
            ["region", name] => Self::Region(scenario.region(name)?),
            ["leader", "catalog"] => Self::Leader("catalog".to_owned()),
            ["leader", name] => {
                scenario.region(name)?;
                Self::Leader(name.to_owned())
            }
            ["attached", name, number] => {
                let number = number.parse();
                let number =
                    number.map_err(|_| Error(format!("{text}: the last word must be a number")))?;
                Self::Attached(worker(name)?, number)
            }
            ["all", "nodes"] => Self::AllNodes,
            ["any", "node"] => Self::AnyNode,
            ["any", "worker"] => Self::AnyWorker,
            ["any", "sidecar"] => Self::AnySidecar,
            ["any", "region"] => Self::AnyRegion,
            _ => return Err(Error(format!("`{text}` is not a target"))),
        })
    }

    /// Resolves the target to its current victims. Random choices exclude `others`.
    pub(super) async fn resolve(
        &self,
        world: &mut World,
        seed: &mut Seed,
        others: &[Victim],
    ) -> Result<Vec<Victim>, Error> {
        let mut draw = |count: usize, victims: &dyn Fn(usize) -> Vec<Victim>| {
            let mut free: Vec<Vec<Victim>> = (0..count).map(victims).collect();
            free.retain(|drawn| !drawn.iter().any(|drawn| others.contains(drawn)));
            match free.len() {
                0 => Vec::new(),
                count => free.swap_remove(seed.below(count)),
            }
        };
        Ok(match self {
            Self::Node(node) => vec![Victim::Site(Site::Node(*node))],
            Self::Worker(worker) => vec![Victim::Worker(*worker)],
            Self::Sidecar(sidecar) => vec![Victim::Site(Site::Sidecar(*sidecar))],
            Self::Clients(region) => vec![Victim::Site(Site::Clients(*region))],
            Self::Nodes(region) => nodes(world, Some(*region)),
            Self::AllNodes => nodes(world, None),
            Self::Region(region) => all_of(world, *region),
            Self::Leader(group) => {
                let mut leader = world.leader(group).await;
                // An election may be in progress.
                for _ in 0..100 {
                    if leader.is_some() {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    leader = world.leader(group).await;
                }
                let leader = leader.ok_or_else(|| Error(format!("{group} has no leader")))?;
                vec![Victim::Site(Site::Node(leader))]
            }
            Self::Attached(worker, number) => {
                let name = world.workers[*worker].name.clone();
                let worker = world.find_worker(&name).await?;
                let at = worker.attached_at.get(*number);
                let at = at.and_then(|at| world.node_index(at.split('/').next().unwrap_or(at)));
                let at =
                    at.ok_or_else(|| Error(format!("{name} is attached at no node {number}")))?;
                vec![Victim::Site(Site::Node(at))]
            }
            Self::AnyNode => {
                // A fault would have no effect on a node that is down.
                let mut runs: Vec<usize> = (0..world.nodes.len()).collect();
                runs.retain(|at| !world.nodes[*at].process.has_exited());
                draw(runs.len(), &|at| vec![Victim::Site(Site::Node(runs[at]))])
            }
            Self::AnyWorker => draw(world.workers.len(), &|at| vec![Victim::Worker(at)]),
            Self::AnySidecar => draw(world.workers.len(), &|at| {
                vec![Victim::Site(Site::Sidecar(at))]
            }),
            Self::AnyRegion => draw(world.regions.len(), &|region| all_of(world, region)),
        })
    }
}

impl World {
    /// Looks up a worker at the running nodes, with retries: a node that has just started may not respond yet.
    async fn find_worker(&mut self, name: &str) -> Result<pontoon_proto::admin::Worker, Error> {
        let mut missing = Error(format!("no node has the worker {name}"));
        for _ in 0..100 {
            for node in 0..self.nodes.len() {
                if self.nodes[node].process.has_exited() {
                    continue;
                }
                match self.list_workers(node).await {
                    Ok(workers) => {
                        let mut workers = workers.into_iter();
                        if let Some(worker) = workers.find(|worker| worker.name == name) {
                            return Ok(worker);
                        }
                    }
                    Err(error) => missing = error,
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(missing)
    }
}

fn nodes(world: &World, region: Option<usize>) -> Vec<Victim> {
    let sites = world.emulator.links().sites(region).into_iter();
    let nodes = sites.filter(|site| matches!(site, Site::Node(_)));
    nodes.map(Victim::Site).collect()
}

fn all_of(world: &World, region: usize) -> Vec<Victim> {
    let sites = world.emulator.links().sites(Some(region));
    sites.into_iter().map(Victim::Site).collect()
}

/// A process or a link endpoint that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Site(Site),
    Worker(usize),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_accepts_only_existing_targets() {
        let text = "about = \"x\"\n[topology]\nregions = [\"a\", \"b\"]\nworkers = 2\n\
                    [workload]\nmode = \"hold\"\nclients = 2\nrun_ms = 10\n";
        let scenario = Scenario::parse(text, &[]).unwrap();
        let parse = |text: &str| Target::parse(text, &scenario);
        assert_eq!(parse("node b-1"), Ok(Target::Node(1)));
        assert_eq!(parse("worker b-2"), Ok(Target::Worker(3)));
        assert_eq!(parse("attached a-1 1"), Ok(Target::Attached(0, 1)));
        for wrong in [
            "node b-2",
            "worker a-3",
            "leader c",
            "everybody",
            "node",
            "",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
