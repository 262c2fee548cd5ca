//! A table of situations that produces every kind of finding.

use super::*;
use pontoon_findings::{ClusterView, Kind};
use pontoon_health::{Activity, Counted, Departure, Failures, Machine as LostMachine};
use pontoon_net::clock;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::{FunctionId, NodeBoot, NodeId, RegionId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer::{NodeState, PingReply, WorkerReport};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Api, Command, FirstVoter, Function, Interface, Node, NodeStatus, Region, Reply, Tenant, Version,
};
use pontoon_raft::directory::{self, Directory};
use pontoon_raft::machine::{Clock, Machine as _};
use pontoon_raft::member::Survive;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

const FUNCTION: FunctionId = FunctionId(Uuid::from_u128(1));
const VERSION: VersionId = VersionId(Uuid::from_u128(2));
const WORKER: WorkerId = WorkerId(Uuid::from_u128(3));
const REGION: RegionId = RegionId(1);
const NODES: [(NodeId, &str); 3] = [(NodeId(1), "a"), (NodeId(2), "b"), (NodeId(3), "c")];

/// Three nodes and one worker.
struct Situation {
    facts: Facts,
    /// The facts of node `a`.
    own: OwnFacts,
    view: ClusterView,
}

fn catalog() -> Catalog {
    let tenant = TenantId(Uuid::from_u128(4));
    let actor = String::new;
    let region = Region {
        number: REGION,
        name: "eu".to_owned(),
        survive: Survive::Zone,
        generation: 1,
        voters: vec![FirstVoter {
            node: NodeId(1),
            data_epoch: 1,
        }],
        seeded: false,
        profile: Default::default(),
        nearest: Vec::new(),
        is_removed: false,
    };
    let nodes = NODES.map(|(node, name)| {
        Command::PutNode(Node {
            at: NodeBoot { node, boot: 1 },
            name: name.to_owned(),
            region: REGION,
            client: format!("{name}:443"),
            worker: String::new(),
            peer: String::new(),
            admin: String::new(),
            ops: String::new(),
            data_dir_id: [node.0 as u8; 16],
            data_epoch: 1,
            format: FORMAT,
            status: NodeStatus::Member,
        })
    });
    let interface = Interface {
        api: Some(Api::Openai),
        ..Interface::default()
    };
    let records = [
        Command::RaiseFormat { format: FORMAT },
        Command::CreateTenant(Tenant {
            id: tenant,
            name: "default".to_owned(),
            actor: actor(),
        }),
        Command::CreateFunction(Function {
            id: FUNCTION,
            tenant,
            name: "llm".to_owned(),
            actor: actor(),
        }),
        Command::CreateVersion(Version::new(VERSION, FUNCTION, actor())),
        Command::SetStateless {
            affinity: "x-session".to_owned(),
            version: VERSION,
            actor: actor(),
        },
        Command::SetInterface {
            version: VERSION,
            interface,
            actor: actor(),
        },
    ];
    let mut catalog = Catalog::new();
    for (index, command) in (1..).zip(
        [Command::AddRegion(region)]
            .into_iter()
            .chain(nodes)
            .chain(records),
    ) {
        assert_eq!(
            catalog.apply(index, Clock(index), command, &mut Vec::new()),
            Reply::Done,
            "{index}"
        );
    }
    catalog
}

fn directory() -> Directory {
    let at = NodeBoot {
        node: NodeId(1),
        boot: 1,
    };
    let attach = directory::command::Command::AttachWorker {
        worker: WORKER,
        name: "gpu-1".to_owned(),
        function: FUNCTION,
        version: VERSION,
        slots: 1,
        at,
        stream: 1,
    };
    let mut directory = Directory::new(REGION);
    directory.apply(
        1,
        Clock(1),
        directory::command::Command::NodeUp { at },
        &mut Vec::new(),
    );
    directory.apply(2, Clock(2), attach, &mut Vec::new());
    directory
}

impl Situation {
    fn healthy() -> Self {
        let catalog = Arc::new(catalog());
        let calls = CallFacts {
            catalog: catalog.clone(),
            directories: vec![Arc::new(directory())],
            stale_regions: BTreeSet::new(),
            responding: NODES.map(|(node, _)| node).into(),
            counts: BTreeMap::new(),
            failures: BTreeMap::new(),
            problems: BTreeMap::new(),
            suspects: BTreeMap::new(),
        };
        let node = |(_, name): (_, &str)| pb::Node {
            name: name.to_owned(),
            reachable: true,
            standing: "member".to_owned(),
            ..pb::Node::default()
        };
        let group = pb::Group {
            name: "eu".to_owned(),
            leader: "a".to_owned(),
            connected: true,
            voters: NODES.map(|(_, name)| name.to_owned()).into(),
            failure_tolerance: 1,
            ..pb::Group::default()
        };
        let worker = pb::Worker {
            state: "ready".to_owned(),
            attached_at: vec![String::new(); 2],
            ..pb::Worker::default()
        };
        Self {
            facts: Facts {
                own: NodeId(1),
                calls,
                catalog,
                states: NODES.map(|(node, _)| (node, NodeState::default())).into(),
                losses: Vec::new(),
                now: clock::now(),
                unix_now: 0,
            },
            own: OwnFacts {
                name: "a".to_owned(),
                ..OwnFacts::default()
            },
            view: ClusterView {
                cluster: pb::Cluster {
                    autopilot: true,
                    ..pb::Cluster::default()
                },
                nodes: NODES.map(node).into(),
                groups: vec![group],
                workers: vec![worker],
            },
        }
    }

    fn kinds(mut self) -> Vec<Kind> {
        self.state(1).warnings = self.own.warnings();
        (self.view.cluster.warnings, self.view.cluster.notes) = self.facts.warnings_and_notes();
        self.view
            .findings(None)
            .into_iter()
            .map(|finding| finding.kind)
            .collect()
    }

    fn state(&mut self, node: u32) -> &mut NodeState {
        self.facts.states.get_mut(&NodeId(node)).unwrap()
    }

    /// Lets this many of 100 calls fail.
    fn fail(&mut self, failed: u64, is_ongoing: bool) {
        let failures = Failures {
            calls: 100,
            failed,
            is_ongoing,
            ..Failures::default()
        };
        self.facts.calls.failures.insert((FUNCTION, None), failures);
    }

    fn wait(&mut self) {
        self.facts.calls.counts.insert(Counted::Waiting(VERSION), 1);
    }

    fn remove_worker(&mut self) {
        self.facts.calls.directories.clear();
    }

    /// Takes another node's report about the worker.
    fn report(&mut self, report: WorkerReport) {
        let activity = Activity::default();
        let workers = vec![WorkerReport {
            worker: WORKER.to_bytes().to_vec().into(),
            ..report
        }];
        activity.receive_ping(
            NodeId(2),
            &PingReply {
                workers,
                ..PingReply::default()
            },
        );
        self.facts
            .calls
            .problems
            .insert(WORKER, activity.workers.problem(WORKER).unwrap());
    }
}

type Change = fn(&mut Situation);

#[test]
fn each_kind_of_finding_has_a_situation_that_produces_it() {
    let table: [(Change, &[Kind]); 25] = [
        (|_| (), &[]),
        (|it| it.view.nodes[1].has_lost_disk = true, &[Kind::Storage]),
        (|it| it.view.nodes[1].reachable = false, &[Kind::Node]),
        (
            |it| it.view.nodes[1].cannot_reach.push("c".to_owned()),
            &[Kind::Link],
        ),
        (|it| it.view.groups[0].connected = false, &[Kind::Quorum]),
        (
            |it| {
                drop(
                    it.view.groups[0]
                        .disconnected_at
                        .insert("b".to_owned(), String::new()),
                )
            },
            &[Kind::CutOff],
        ),
        (
            |it| it.view.groups[0].failure_tolerance = 0,
            &[Kind::Tolerance],
        ),
        (
            |it| it.view.workers[0].attached_at.truncate(1),
            &[Kind::Attachment],
        ),
        (
            |it| {
                it.report(WorkerReport {
                    ejected: true,
                    ..WorkerReport::default()
                })
            },
            &[Kind::Worker],
        ),
        (
            |it| {
                it.report(WorkerReport {
                    unresponsive_ms: Some(0),
                    ..WorkerReport::default()
                })
            },
            &[Kind::Worker, Kind::Hung],
        ),
        (|it| it.fail(50, true), &[Kind::FailedCalls]),
        (|it| it.fail(5, true), &[Kind::SomeFailures]),
        (|it| it.fail(50, false), &[Kind::EarlierFailures]),
        (Situation::wait, &[Kind::WaitingCalls]),
        (Situation::remove_worker, &[Kind::UnservedModel]),
        (
            |it| {
                it.remove_worker();
                it.wait();
            },
            &[Kind::NoWorker],
        ),
        (
            |it| {
                let machine = LostMachine::new(FUNCTION, VERSION, "gpu-2", "", &None);
                it.facts.losses.push(Departure::new(
                    machine,
                    it.facts.now,
                    Some("its process has exited"),
                ));
            },
            &[Kind::LostMachines],
        ),
        (
            |it| {
                it.state(2).reached_name_servers = vec![3];
                it.state(2).unreached_name_servers = vec![1];
            },
            &[Kind::NameServer],
        ),
        (
            |it| it.own.memory_user = Some("ada".to_owned()),
            &[Kind::MemoryLimit],
        ),
        (
            |it| it.own.has_rejected_clients = true,
            &[Kind::ConnectionLimit],
        ),
        (
            |it| it.own.disk = Some((1 << 20, 1 << 30)),
            &[Kind::DiskSpace],
        ),
        (
            |it| {
                it.own.paths.push(PeerPath {
                    detour: Some(Default::default()),
                    ..PeerPath::default()
                })
            },
            &[Kind::Detour],
        ),
        (
            |it| {
                it.own.paths.push(PeerPath {
                    between_voters: Some(Duration::from_millis(500)),
                    ..PeerPath::default()
                })
            },
            &[Kind::Distance],
        ),
        (
            |it| it.own.client_certificate_expiry = Some(60),
            &[Kind::Expiry],
        ),
        (
            |it| it.own.would_found_second_cluster = true,
            &[Kind::Setting],
        ),
    ];
    for (row, (change, expected)) in table.iter().enumerate() {
        let mut situation = Situation::healthy();
        change(&mut situation);
        assert_eq!(situation.kinds(), *expected, "row {row}");
    }
    let produced = BTreeSet::from_iter(table.iter().flat_map(|(_, kinds)| kinds.iter().cloned()));
    assert_eq!(produced, Kind::all().collect());
}
