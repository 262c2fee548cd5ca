//! The autopilot: a group's leader adjusts the membership and the timing profile, and transfers leadership.
//!
//! [`plan`] is the pure decision; this file collects its input and executes the step. Each step is conditional on the
//! membership and leadership under which it was decided, so a leader that was paused in between changes nothing (H-30). Steps
//! are logged, and recorded in the catalog's audit trail. [`watch`] detects dead nodes and measures the distances between
//! regions.

mod hysteresis;
mod plan;
pub(crate) mod timing;
mod unreachable;
pub(crate) mod watch;

use crate::catalog::Catalog;
use crate::catalog::command::{self as catalog, NodeStatus};
use crate::group::members::{Change, Members};
use crate::group::{Group, Quorum};
use crate::machine::Machine;
use crate::maps::SortedMap;
use crate::member::{TimingProfile, is_of_data_epoch, node_of};
use crate::placement::{self, Distance, NodeLocation};
use hysteresis::Hysteresis;
use plan::{NodeView, Step, View};
use pontoon_host::clock;
use pontoon_proto::id::{GroupId, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;
use unreachable::Unreachable;

/// Interval of the autopilot's steps.
pub(crate) const EVERY: Duration = Duration::from_millis(500);

/// Delay before a new leader acts. Nodes send a heartbeat every second, so by then it has one from every live node.
const SETTLED: Duration = Duration::from_secs(3);

/// How long a node must have sent heartbeats without a gap before the leadership moves home to it. Right after a partition, the
/// transfer would wait behind the entries that the node has missed, time out, and cause an election.
const STABLE_AFTER: Duration = Duration::from_secs(2);

/// How long a node must have led a group before it shortens the timing. After a switch to a longer one, [`Hysteresis`] applies too.
const SHORTEN_AFTER: Duration = Duration::from_secs(10);

/// Maximum time for a member to restart in its turn before it counts as lost. Loading a million sessions takes 6 s on a busy
/// machine.
const TURN_MAX: Duration = Duration::from_secs(30);

/// Timeout for recording a step in the audit trail, which is not retried.
const NOTE: Duration = Duration::from_secs(5);

/// The autopilot's inputs besides the group.
pub(crate) struct Context<'a> {
    pub(crate) catalog: &'a Group<Catalog>,
    /// The initial members from the configuration, with their regions. The catalog may not list all of them yet.
    pub(crate) initial_members: &'a [NodeLocation],
    pub(crate) distance: &'a Distance,
    /// The timing is fixed by configuration.
    pub(crate) fixed: bool,
}

/// What one node's autopilot remembers about one group, across leaderships.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    hysteresis: Hysteresis,
    unreachable: Unreachable,
}

/// Takes at most one step, if this node leads the group.
pub(crate) async fn step<M: Machine>(group: &Group<M>, context: &Context<'_>, memory: &mut Memory) {
    let core = group.core();
    let state = context.catalog.state();
    let members = core.members();
    let successor = members
        .as_ref()
        .and_then(|members| Some((core.successor_if_unreachable(members)?, members)));
    if memory
        .unreachable
        .observe(clock::now(), successor.is_some())
        && let Some((successor, members)) = successor
    {
        tracing::warn!(
            group = name_of(group.id(), &state),
            "the other voters cannot connect to this leader: transferring leadership; check the firewalls between the nodes"
        );
        return perform(group, members, Step::HandOver(successor), context).await;
    }
    let led = core.leading().map(|since| clock::now() - since);
    let seen = members
        .filter(|_| led.is_some_and(|led| led > SETTLED))
        .filter(|members| members.committed && group.connected() && !core.waits_for_turn(TURN_MAX))
        .and_then(|members| Some((see(group, &members, &state, context)?, members)));
    let fits_shorter = seen
        .as_ref()
        .is_some_and(|(view, _)| view.shorter_timing().is_some());
    let is_quiet = profile(group.id(), &state).is_some_and(|profile| {
        memory
            .hysteresis
            .observe(clock::now(), profile, fits_shorter)
    });
    let Some((mut view, members)) = seen else {
        return;
    };
    if fits_shorter && (!is_quiet || led.is_some_and(|led| led < SHORTEN_AFTER)) {
        view.suitable_timing = None;
    }
    // A leaving node transfers leadership even if the autopilot is off, since that changes no membership.
    let leaving = core.heartbeats.leaving();
    let may =
        |step: &Step| state.settings().autopilot || leaving && matches!(step, Step::HandOver(_));
    let step = plan::next(&view).filter(may);
    let turn = match step {
        Some(Step::Turn(node)) => Some(node),
        _ => plan::spare_turn(&view),
    };
    core.give_turn(turn);
    if let Some(step) = step.filter(|step| !matches!(step, Step::Turn(_))) {
        perform(group, &members, step, context).await;
    }
}

/// Executes a step, and records it in the log and the audit trail.
async fn perform<M: Machine>(
    group: &Group<M>,
    members: &Members,
    step: Step,
    context: &Context<'_>,
) {
    let state = context.catalog.state();
    let name = name_of(group.id(), &state);
    let what = describe(&step, &name, &state);
    match act(group, members, step, context).await {
        Ok(()) => {
            tracing::info!(group = name, step = what, "autopilot");
            let note = catalog::Command::Note { what };
            context
                .catalog
                .propose(dated(&state, note), NOTE)
                .await
                .ok();
        }
        Err(why) => tracing::info!(group = name, step = what, why, "autopilot: step postponed"),
    }
}

/// Adds the wall-clock time to a command, for the audit trail.
pub(crate) fn dated(state: &Catalog, command: catalog::Command) -> catalog::Command {
    let origin = catalog::Origin {
        unix_ms: clock::unix_ms(),
        ..catalog::Origin::default()
    };
    state.with_origin(command, origin)
}

async fn act<M: Machine>(
    group: &Group<M>,
    members: &Members,
    step: Step,
    context: &Context<'_>,
) -> Result<(), String> {
    let core = group.core();
    match step {
        Step::Settle => core.change(members, Change::Settle).await,
        Step::Add(member) => core.change(members, Change::Learner(member)).await,
        Step::Drop(member) => core.change(members, Change::Drop(member)).await,
        Step::Vote(voters) => core.change(members, Change::Voters(voters)).await,
        Step::HandOver(member) => {
            core.hand_over(member).await;
            Ok(())
        }
        Step::TimingProfile(profile) => {
            let command = catalog::Command::SetPace {
                group: group.id(),
                profile,
            };
            let command = dated(&context.catalog.state(), command);
            let proposed = context.catalog.propose(command, NOTE).await;
            proposed.map(|_| ()).map_err(|error| error.to_string())
        }
        Step::Turn(_) => Ok(()),
    }
}

fn see<M: Machine>(
    group: &Group<M>,
    members: &Members,
    state: &Catalog,
    context: &Context<'_>,
) -> Option<View> {
    let core = group.core();
    let heard = core.heartbeats()?;
    let target = placement::target(group.id(), state)?;
    let now = clock::now();
    let mut nodes: SortedMap<NodeId, NodeView> = SortedMap::default();
    let known = state.nodes().map(|node| {
        let place = NodeLocation {
            node: node.at.node,
            region: node.region,
        };
        (place, node.status, node.data_epoch)
    });
    let initial_members = context.initial_members.iter();
    let initial_members = initial_members.map(|place| (*place, NodeStatus::Member, 1));
    for (place, status, data_epoch) in initial_members.chain(known) {
        // Ignore heartbeats from an earlier data epoch of the node, however recent: they don't describe its current replica.
        let heard = heard
            .get(&place.node)
            .filter(|heard| is_of_data_epoch(heard.sender.member, place.node, data_epoch))
            .filter(|heard| now.saturating_duration_since(heard.at) < Quorum::CONNECTED_FOR);
        let leaving = if place.node == core.me {
            core.heartbeats.leaving()
        } else {
            heard.is_some_and(|heard| heard.sender.leaving)
        };
        let seat = NodeView {
            region: place.region,
            status,
            heartbeat: heard.map(|heard| (heard.sender.member, heard.sender.profile)),
            farthest: heard.map(|heard| heard.sender.farthest),
            is_stable: heard.is_some_and(|heard| heard.at - heard.since >= STABLE_AFTER),
            leaving,
            near: if context.fixed {
                Some(true)
            } else {
                (context.distance)(place.node).map(|trip| trip.time <= timing::LAN_LIMIT)
            },
        };
        nodes.insert(place.node, seat);
    }
    let here = |seat: &NodeView| seat.status != NodeStatus::Removed;
    let places: Vec<NodeLocation> = nodes
        .iter()
        .filter(|(_, seat)| here(seat))
        .map(|(node, seat)| NodeLocation {
            node: *node,
            region: seat.region,
        })
        .collect();
    let place = |dead: &BTreeSet<NodeId>| {
        placement::desired(target.home, target.survive, &places, dead, &target.nearest)
    };
    let desired = place(&state.dead());
    let mut voters = desired.voters.clone();
    voters.extend(members.voters.iter().flatten().map(|one| node_of(*one)));
    let farthest = Vec::from_iter(voters.iter().map(|node| nodes.get(node)?.farthest));
    let others = voters.iter().filter(|node| **node != core.me);
    let distances = Vec::from_iter(others.map(|node| Some((context.distance)(*node)?.time)));
    let suitable_timing = timing::fits_far(&farthest, target.profile)
        .or_else(|| timing::fits(&distances, target.profile))
        .filter(|_| !context.fixed && state.can_serve());
    let profile = if context.fixed {
        group.profile()
    } else {
        target.profile
    };
    Some(View {
        me: core.member,
        home: target.home,
        voters: members.voters.clone(),
        learners: members.learners.clone(),
        caught_up: plan::caught_up(&members.matched, members.last),
        nodes,
        intended: place(&BTreeSet::new()),
        desired,
        profile,
        suitable_timing,
        overdue: core.overdue(TURN_MAX, profile),
    })
}

/// The timing that the catalog has for a group.
fn profile(group: GroupId, state: &Catalog) -> Option<TimingProfile> {
    match group {
        GroupId::Catalog => Some(state.settings().profile),
        GroupId::Region(region) => Some(state.region(region)?.profile),
    }
}

/// A group's display name.
pub(crate) fn name_of(group: GroupId, state: &Catalog) -> String {
    match group {
        GroupId::Catalog => "catalog".to_owned(),
        GroupId::Region(number) => state
            .region(number)
            .map_or_else(|| group.to_string(), |region| region.name.clone()),
    }
}

fn describe(step: &Step, group: &str, state: &Catalog) -> String {
    let name = |node: NodeId| {
        state
            .node(node)
            .map_or_else(|| format!("node {node}"), |node| node.name.clone())
    };
    let named = |member: &u64| name(node_of(*member));
    match step {
        Step::Settle => format!("{group}: finish the change of voters that was begun"),
        Step::Add(member) => format!("{group}: {} listens", named(member)),
        Step::Drop(member) => format!("{group}: {} no longer listens", named(member)),
        Step::Vote(voters) => {
            let voters: Vec<String> = voters.iter().map(named).collect();
            format!("{group}: voters are {}", voters.join(", "))
        }
        Step::HandOver(member) => format!("{group}: {} shall lead", named(member)),
        Step::TimingProfile(profile) => format!("{group}: timing set to {profile}"),
        Step::Turn(node) => format!("{group}: {} starts again", name(*node)),
    }
}
