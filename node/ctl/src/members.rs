//! `pontoon cluster`, `node`, `region` and `audit`: commands that show and change the cluster's membership, drain nodes, and
//! list the audit log.

use super::client;
use super::exit::{Code, CommandError};
use super::nouns::{AuditVerb, AutopilotState, ListArgs, NodeVerb, Output, RegionVerb, Survive};
use super::reply::{CommandResult, into_reply, not_found, note, note_dry_run};
use super::table::{json, list, list_short, printable, show};
use super::{export, health, import, watch};
use crate::nouns::{ApiArgs, ClusterVerb};
use pontoon_findings::node_names;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use std::time::Duration;

/// How often the progress of a drain is checked.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// The maximum age of the queried node's information about another node.
const STALE: Duration = Duration::from_secs(3);

/// How long the draining node may be unreachable: a few of the pings between nodes.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// The columns of a list that fits a terminal.
const NODE_SHORT: &[&str] = &[
    "name",
    "region",
    "build",
    "standing",
    "reachable",
    "stage",
    "ready",
    "calls",
    "sessions",
    "groups_led",
    "sidecars",
    "rtt_us",
];
const NODE: &[&str] = &[
    "name",
    "id",
    "region",
    "build",
    "standing",
    "life",
    "boot",
    "reachable",
    "stage",
    "ready",
    "calls",
    "connections",
    "sessions",
    "tunnels",
    "relays",
    "groups_led",
    "sidecars",
    "sidecars_only_here",
    "rtt_us",
    "client",
    "worker",
    "peer",
    "admin",
    "ops",
    "trouble",
];
const PROCESS: &[&str] = &[
    "pid",
    "role",
    "build",
    "connections",
    "calls",
    "users",
    "ends_unix",
];
const AUDIT_SHORT: &[&str] = &["time_unix_ms", "actor", "subject", "what"];
const AUDIT: &[&str] = &[
    "index",
    "clock_ms",
    "time_unix_ms",
    "actor",
    "subject",
    "role",
    "address",
    "action",
    "target",
    "what",
];
const REGION: &[&str] = &[
    "name",
    "number",
    "survive",
    "generation",
    "pace",
    "nearest",
    "problem",
];

pub(super) async fn cluster(verb: ClusterVerb) -> CommandResult {
    let (api, cluster) = match verb {
        ClusterVerb::Health {
            strict,
            without,
            api,
        } => return health::run(without, strict, &api).await,
        ClusterVerb::Show(api) => {
            let mut client = client::connect(&api).await?;
            let cluster = into_reply(&api, client.get_cluster(pb::GetClusterRequest {}).await)?;
            (api, cluster)
        }
        ClusterVerb::Autopilot {
            state,
            dry_run,
            api,
        } => {
            let request = pb::SetAutopilotRequest {
                on: state == AutopilotState::Resume,
                dry_run,
            };
            let mut client = client::connect(&api).await?;
            let cluster = into_reply(&api, client.set_autopilot(request).await)?;
            let what = match state {
                AutopilotState::Resume => "resume the autopilot",
                AutopilotState::Pause => "pause the autopilot",
            };
            note_dry_run(dry_run, what);
            (api, cluster)
        }
        ClusterVerb::FinishUpgrade { dry_run, api } => {
            let mut client = client::connect(&api).await?;
            let cluster = into_reply(
                &api,
                client
                    .finish_upgrade(pb::FinishUpgradeRequest { dry_run })
                    .await,
            )?;
            note_dry_run(dry_run, "raise the stored format");
            (api, cluster)
        }
        ClusterVerb::Export(what) => return export::run(what).await,
        ClusterVerb::RotateTokenSecret { dry_run, api } => {
            return super::links::rotate_secret(dry_run, api).await;
        }
        ClusterVerb::Import(what) => return import::run(what).await,
    };
    if api.output == Output::Json {
        return Ok(json(&cluster));
    }
    let fields = ["id", "answered_by", "format", "autopilot"];
    Ok(format!(
        "{}\n{}",
        show(api.output, &cluster, &fields),
        region_table(api.output, &cluster.regions)
    ))
}

/// Runs a verb of `pontoon node`; returns the text for stdout.
pub async fn node(verb: NodeVerb) -> CommandResult {
    match verb {
        NodeVerb::List(args) => {
            let api = &args.api;
            let ask = async || -> CommandResult {
                Ok(list_short(api.output, &nodes(api).await?, NODE_SHORT, NODE))
            };
            match args.watch {
                Some(every) => watch::repeat(every, api.output, ask).await,
                None => ask().await,
            }
        }
        NodeVerb::Show { name, api } => {
            let node = named(&name, nodes(&api).await?)?;
            let mut text = show(api.output, &node, NODE);
            if api.output != Output::Json && !node.processes.is_empty() {
                let row = |process: &pb::NodeProcess| {
                    let mut row = serde_json::json!(process);
                    row["ends_unix"] = (process.left_ms > 0)
                        .then(|| (pontoon_net::clock::unix_ms() + process.left_ms) / 1_000)
                        .into();
                    row
                };
                text += &format!(
                    "\n{}",
                    list(
                        api.output,
                        &Vec::from_iter(node.processes.iter().map(row)),
                        PROCESS
                    )
                );
            }
            Ok(text)
        }
        #[cfg(unix)]
        NodeVerb::Reload { deadline, api } => super::reload::run(deadline, &api).await,
        NodeVerb::Drain {
            name,
            deadline,
            wait,
            force,
            dry_run,
            api,
        } => {
            let request = pb::DrainNodeRequest {
                name: name.clone(),
                within_ms: deadline.map_or(0, |span| span.as_millis().max(1) as u64),
                force,
                dry_run,
            };
            let mut client = client::connect_for_write(&api).await?;
            let mut node = into_reply(&api, client.drain_node(request).await)?;
            note_dry_run(dry_run, &format!("drain {name}"));
            if wait && !dry_run {
                node = drained(&api, node).await?;
            }
            Ok(show(api.output, &node, NODE))
        }
        NodeVerb::Undrain { name, api } => {
            let mut client = client::connect_for_write(&api).await?;
            let request = pb::UndrainNodeRequest { name };
            let node = into_reply(&api, client.undrain_node(request).await)?;
            Ok(show(api.output, &node, NODE))
        }
        NodeVerb::Remove {
            name,
            force,
            dry_run,
            api,
        } => {
            let mut client = client::connect(&api).await?;
            let what = format!("remove {name} permanently");
            let unchanged = super::unchanged::remove_node(&mut client, &name).await;
            let request = pb::RemoveNodeRequest {
                name,
                dry_run,
                careful: !force,
            };
            let node = into_reply(&api, client.remove_node(request).await)?;
            unchanged.inspect(|text| note(text));
            note_dry_run(dry_run, &what);
            if !dry_run {
                note(
                    "its server still holds the cluster's secrets, such as the CA's key and the join token: wipe its disks before you give it up. If you can't, replace the secrets: see docs/guides/adding-nodes.md#decommission-a-server",
                );
            }
            for outlook in &node.outlook {
                note(&format!(
                    "{}: the number of node failures that it tolerates changes from {} to {}",
                    outlook.group, outlook.before, outlook.after
                ));
            }
            if !dry_run && !is_admin_address_shared(&mut client, &node).await {
                match super::target::forget_endpoint(&api, &node.admin) {
                    Ok(Some(context)) => note(&format!(
                        "removed {} from the context {context}",
                        node.admin
                    )),
                    Ok(None) => {}
                    Err(failure) => note(&format!(
                        "the node was removed, but the context still names it: {failure}"
                    )),
                }
            }
            Ok(show(api.output, &node, NODE))
        }
    }
}

async fn nodes(api: &ApiArgs) -> Result<Vec<pb::Node>, CommandError> {
    let mut client = client::connect(api).await?;
    let reply = into_reply(api, client.list_nodes(pb::ListNodesRequest {}).await)?;
    Ok(reply.nodes)
}

fn named(name: &str, nodes: Vec<pb::Node>) -> Result<pb::Node, CommandError> {
    let nodes = node_names::current(nodes);
    let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
    let found = nodes.into_iter().find(|node| node.name == *name);
    found.ok_or_else(|| not_found("node", name, names.iter().map(String::as_str)))
}

/// Waits until a node is drained, and prints a line on stderr whenever its progress changes.
async fn drained(api: &ApiArgs, begun: pb::Node) -> Result<pb::Node, CommandError> {
    let name = begun.name.clone();
    let mut left = work(&begun);
    let mut node = begun;
    let mut last_line = String::new();
    let began = clock::now();
    let mut silent = None;
    loop {
        let line = progress(&node);
        if line != last_line {
            note(&line);
            last_line = line;
        }
        match node.stage.as_str() {
            "drained" => return Ok(node),
            "drained (cut)" => {
                let text =
                    format!("{name} is drained, but the deadline expired with work left: {left}");
                return Err(CommandError::new(Code::Other, text));
            }
            "serving" if began.elapsed() > STALE => {
                let text = format!("{name} is serving again: the drain was cancelled");
                return Err(CommandError::new(Code::Other, text));
            }
            // It has stopped, or is temporarily unreachable.
            "unknown" => {
                let since = *silent.get_or_insert_with(clock::now);
                if since.elapsed() > SILENT_MAX {
                    let text = format!("{name} no longer responds: check whether it was stopped");
                    return Err(CommandError::new(Code::Unreachable, text));
                }
            }
            _ => silent = None,
        }
        left = work(&node);
        tokio::time::sleep(CHECK_EVERY).await;
        node = named(&name, nodes(api).await?)?;
    }
}

/// The progress of a drain, in one line.
fn progress(node: &pb::Node) -> String {
    format!("{}: {}; {}", node.name, node.stage, work(node))
}

/// Names the users whose work a drain waits for, after a count of that work.
pub(super) fn of_users(users: &[String]) -> String {
    if users.is_empty() {
        return String::new();
    }
    format!(" (of {})", crate::table::printable(&users.join(", ")))
}

/// Describes the work that remains on a node.
fn work(node: &pb::Node) -> String {
    format!(
        "{} calls{}, {} connections, {} sessions, {} relayed tunnels, {} groups led, {} sidecars attached nowhere else",
        node.calls,
        of_users(&node.users),
        node.connections,
        node.sessions,
        node.relays,
        node.groups_led,
        node.sidecars_only_here
    )
}

pub(super) async fn region(verb: RegionVerb) -> CommandResult {
    let (RegionVerb::List(ListArgs { api, .. })
    | RegionVerb::Survive { api, .. }
    | RegionVerb::Recover { api, .. }
    | RegionVerb::Remove { api, .. }) = &verb;
    let mut client = match &verb {
        RegionVerb::List(_) | RegionVerb::Recover { .. } => client::connect(api).await?,
        RegionVerb::Survive { .. } | RegionVerb::Remove { .. } => {
            client::connect_for_write(api).await?
        }
    };
    let (changed, dry_run, what) = match &verb {
        RegionVerb::List(_) => return regions(api).await,
        RegionVerb::Survive {
            name,
            what,
            dry_run,
            ..
        } => {
            let request = pb::SetSurviveRequest {
                region: name.clone(),
                survive: match what {
                    Survive::Region => "region",
                    Survive::Zone => "zone",
                }
                .into(),
                dry_run: *dry_run,
            };
            let what = format!("move the voters of {name}");
            (client.set_survive(request).await, dry_run, what)
        }
        RegionVerb::Recover {
            name,
            seed,
            accept_loss,
            dry_run,
            ..
        } => {
            let request = pb::RecoverRegionRequest {
                region: name.clone(),
                seed: seed.clone(),
                accept_loss: *accept_loss,
                dry_run: *dry_run,
            };
            let what = format!("discard all replicas of {name} except {seed}'s");
            (client.recover_region(request).await, dry_run, what)
        }
        RegionVerb::Remove {
            name,
            force,
            dry_run,
            ..
        } => {
            let request = pb::RemoveRegionRequest {
                region: name.clone(),
                dry_run: *dry_run,
                careful: !force,
            };
            let what = format!("remove {name} permanently");
            (client.remove_region(request).await, dry_run, what)
        }
    };
    let region = into_reply(api, changed)?;
    note_dry_run(*dry_run, &what);
    region.notes.iter().for_each(|text| note(&printable(text)));
    Ok(show(api.output, &region, REGION))
}

/// Nodes without a private address all advertise the same loopback address.
async fn is_admin_address_shared(client: &mut client::Client, node: &pb::Node) -> bool {
    if !node.admin.starts_with("127.0.0.1:") {
        return false;
    }
    let listed = client.list_nodes(pb::ListNodesRequest {}).await;
    let nodes = listed
        .map(|reply| reply.into_inner().nodes)
        .unwrap_or_default();
    nodes.iter().any(|other| {
        other.name != node.name && other.standing != "removed" && other.admin == node.admin
    })
}

async fn regions(api: &ApiArgs) -> CommandResult {
    let mut client = client::connect(api).await?;
    let cluster = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?;
    Ok(region_table(api.output, &cluster.regions))
}

/// Most clusters have no locations, and so no column for them.
fn region_table(output: Output, regions: &[pb::Region]) -> String {
    let mut columns = REGION.to_vec();
    if regions.iter().any(|region| !region.location.is_empty()) {
        columns.insert(REGION.len() - 1, "location");
    }
    list(output, regions, &columns)
}

pub(super) async fn audit(verb: AuditVerb) -> CommandResult {
    let AuditVerb::List {
        limit,
        since,
        by,
        about,
        list: ListArgs { api, .. },
    } = verb;
    let mut client = client::connect(&api).await?;
    let request = pb::ListAuditRequest {
        limit,
        within_ms: since.map_or(0, |since| since.as_millis().max(1) as u64),
        by: by.unwrap_or_default(),
        about: about.unwrap_or_default(),
    };
    let reply = into_reply(&api, client.list_audit(request).await)?;
    Ok(list_short(api.output, &reply.entries, AUDIT_SHORT, AUDIT))
}
