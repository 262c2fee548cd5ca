//! Read-only admin requests: the cluster, its nodes and its groups from this node's replicas, and one session from its home
//! directory. Also parses the ids in requests.

use super::status::Facts;
use super::{Context, GROUP_WAIT, drain, view};
use pontoon_findings::ClusterView;
use pontoon_proto::admin as pb;
use pontoon_proto::cluster::shown;
use pontoon_proto::id::{GroupId, RegionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Node, Region};
use pontoon_raft::directory::{Directory, Session};
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use pontoon_raft::tolerance;
use std::str::FromStr;
use std::sync::Arc;
use tonic::Status;

impl Context {
    pub(crate) fn catalog(&self) -> Arc<Catalog> {
        self.cluster.catalog().state()
    }

    /// The URL of the cluster's own name, or else of this node.
    pub(crate) fn url(&self) -> String {
        let own = || (self.access)(Some(&self.catalog().node(self.peers.at().node)?.client));
        (self.access)(None).or_else(own).unwrap_or_default().url
    }

    pub(crate) fn show_cluster(&self) -> pb::Cluster {
        let me = self.peers.me();
        let catalog = self.catalog();
        let facts = Facts::collect(self);
        let (warnings, notes) = facts.warnings_and_notes();
        let mut cluster = pb::Cluster {
            id: hex::encode(shown(&me.cluster)),
            answered_by: me.name.clone(),
            reads_patches: true,
            format: u32::from(catalog.format()),
            regions: catalog
                .regions()
                .map(|region| view::region(&catalog, region))
                .collect(),
            autopilot: catalog.settings().autopilot,
            format_supported: u32::from(catalog.format_supported()),
            incarnation: catalog
                .incarnation()
                .map(|one| hex::encode(one.id))
                .unwrap_or_default(),
            warnings,
            notes,
            upgrade_waits: facts.upgrade_wait().is_some(),
            client_access: catalog
                .members()
                .map(|node| pb::ClientAccess {
                    node: node.name.clone(),
                    ..(self.access)(Some(&node.client)).unwrap_or_default()
                })
                .collect(),
            access: (self.access)(None),
            certificates: (self.acme.iter())
                .flat_map(|acme| acme.certificates(&catalog))
                .collect(),
        };
        (self.describe_dns)(&mut cluster);
        cluster
    }

    pub(crate) fn list_nodes(&self) -> pb::ListNodesReply {
        let catalog = self.catalog();
        let nodes = catalog.nodes().map(|node| self.show_node(&catalog, node));
        pb::ListNodesReply {
            nodes: nodes.collect(),
        }
    }

    pub(super) fn show_node(&self, catalog: &Catalog, node: &Node) -> pb::Node {
        let rtt = self.peers.rtt(node.at.node);
        let mut view = pb::Node {
            name: node.name.clone(),
            id: u64::from(node.at.node.0),
            region: region_name(catalog, node.region),
            boot: node.at.boot,
            client: node.client.clone(),
            worker: node.worker.clone(),
            peer: node.peer.clone(),
            admin: node.admin.clone(),
            ops: node.ops.clone(),
            reachable: self.peers.answers(node.at.node),
            rtt_us: rtt.map_or(0, |rtt| rtt.as_micros().max(1) as u64),
            standing: view::node_status(node.status).into(),
            life: node.data_epoch,
            ..pb::Node::default()
        };
        let state = self.state_of(node.at.node).unwrap_or_default();
        drain::fill_state(&mut view, &state);
        let is_unreachable =
            |other: &&Arc<Node>| state.unreachable.contains(&u64::from(other.at.node.0));
        view.cannot_reach = catalog
            .members()
            .filter(is_unreachable)
            .map(|other| other.name.clone())
            .collect();
        if let Some(why) = self.peers.last_ping_error(node.at.node) {
            view.trouble = why;
        }
        view
    }

    pub(crate) async fn list_groups(&self, with_hash: bool) -> Result<pb::ListGroupsReply, Status> {
        let mut groups = vec![
            self.group("catalog".into(), self.cluster.catalog(), with_hash)
                .await?,
        ];
        let catalog = self.catalog();
        for (number, group) in self.cluster.regions() {
            let name = region_name(&catalog, number);
            groups.push(self.group(name, &group, with_hash).await?);
        }
        Ok(pb::ListGroupsReply { groups })
    }

    /// The facts for the cluster's findings.
    pub(crate) fn seen(&self) -> Result<ClusterView, Status> {
        let catalog = self.catalog();
        let mut groups = vec![self.group_view("catalog".into(), self.cluster.catalog())];
        groups.extend(
            self.cluster
                .regions()
                .iter()
                .map(|(number, group)| self.group_view(region_name(&catalog, *number), group)),
        );
        Ok(ClusterView {
            cluster: self.show_cluster(),
            nodes: pontoon_findings::node_names::current(self.list_nodes().nodes),
            groups,
            workers: self
                .list_workers(&pb::ListWorkersRequest::default())?
                .workers,
        })
    }

    fn group_view<M: Machine>(&self, name: String, group: &Group<M>) -> pb::Group {
        let catalog = self.catalog();
        let status = group.status();
        let named = |node| view::node_name(&catalog, node);
        let mut view = pb::Group {
            name,
            number: u32::from(group.id().number()),
            generation: group.generation(),
            // Without a quorum, Raft remembers its last leader.
            leader: status
                .leader
                .filter(|_| group.connected())
                .map_or_else(String::new, named),
            voters: status.voters.iter().copied().map(named).collect(),
            learners: status.learners.iter().copied().map(named).collect(),
            term: status.term,
            last_log: status.last_log,
            committed: status.committed,
            applied: status.applied,
            snapshot: status.snapshot,
            connected: group.connected(),
            failure_tolerance: self.peers.failure_tolerance(group),
            desired_voter_count: tolerance::desired_voter_count(group.id(), &catalog) as u32,
            state_hash: String::new(),
            pace: view::timing_profile(group.profile()).into(),
            failed: status.failed.unwrap_or_default(),
            ..pb::Group::default()
        };
        for node in catalog.members() {
            let Some(mut state) = self.peers.state(node.at.node) else {
                continue;
            };
            if state.connected_groups.contains(&view.number) {
                view.connected_at.push(node.name.clone());
            } else if let Some(error) = state.disconnected_groups.remove(&view.number) {
                view.disconnected_at.insert(node.name.clone(), error);
            }
        }
        view
    }

    async fn group<M: Machine>(
        &self,
        name: String,
        group: &Group<M>,
        with_hash: bool,
    ) -> Result<pb::Group, Status> {
        let mut view = self.group_view(name, group);
        if with_hash {
            let group = group.clone();
            // Hashing a full directory takes seconds, and must not delay calls.
            let (applied, hash) = pontoon_net::tasks::blocking(move || digest(&group))
                .await
                .map_err(|_| Status::internal("cannot hash the state: see the node's log"))?;
            view.applied = applied;
            view.state_hash = hex::encode(hash);
        }
        Ok(view)
    }

    /// Looks up one session with a linearizable read of its home directory.
    pub(super) async fn get_session(&self, text: &str) -> Result<pb::Session, Status> {
        let id = self.session_named(text).await?;
        let home = id.region().ok_or_else(|| {
            Status::not_found("this is not a Pontoon request id: it names no region")
        })?;
        let catalog = self.catalog();
        let name = region_name(&catalog, home);
        let group = self.cluster.region(home).ok_or_else(|| {
            Status::not_found(format!(
                "this request id is of region {home}, which this node does not know; regions: {}",
                names(catalog.regions())
            ))
        })?;
        let directory = group.read(GROUP_WAIT).await.map_err(|_| {
            Status::unavailable(format!(
                "this node can't reach a leader of region {name}'s group: retry, or see `pontoon group list`"
            ))
        })?;
        if let Some(session) = directory.session(id) {
            return Ok(view::session(&catalog, &name, &directory, session));
        }
        match directory.ended(id) {
            Some(reason) => Ok(view::ended_session(&name, id, reason)),
            None => Err(Status::not_found(format!(
                "there is no session {id}: it never existed, or it ended more than a minute ago"
            ))),
        }
    }
}

/// Converts a session to its message in the admin API.
pub(crate) fn show_session(
    catalog: &Catalog,
    directory: &Directory,
    session: &Session,
) -> pb::Session {
    let region = region_name(catalog, directory.region());
    view::session(catalog, &region, directory, session)
}

/// The applied index and the state's hash. If entries keep arriving during all tries, the hash may be of a slightly later
/// index.
fn digest<M: Machine>(group: &Group<M>) -> (u64, [u8; 32]) {
    let applied = group.changed();
    let mut tries = 3;
    loop {
        let before = *applied.borrow();
        let hash = group.state().digest();
        tries -= 1;
        if *applied.borrow() == before || tries == 0 {
            return (before, hash);
        }
    }
}

pub(super) fn region_name(catalog: &Catalog, number: RegionId) -> String {
    catalog.region(number).map_or_else(
        || GroupId::Region(number).to_string(),
        |region| region.name.clone(),
    )
}

pub(super) fn names<'a>(regions: impl Iterator<Item = &'a Arc<Region>>) -> String {
    let names: Vec<&str> = regions.map(|region| region.name.as_str()).collect();
    if names.is_empty() {
        return "none yet".into();
    }
    names.join(", ")
}

/// Parses a required id.
pub(super) fn parse<T: FromStr>(field: &str, text: &str) -> Result<T, Status> {
    text.parse().map_err(|_| {
        Status::invalid_argument(match text {
            "" => format!("{field} is missing: give the UUID that the list command prints"),
            _ => format!("{field} is not a UUID: give it as the list command prints it"),
        })
    })
}

/// Parses an optional id.
pub(super) fn parse_or_none<T: FromStr>(field: &str, text: &str) -> Result<Option<T>, Status> {
    (!text.is_empty()).then(|| parse(field, text)).transpose()
}
