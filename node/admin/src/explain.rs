//! Explains a session's state and history, from the records of all nodes and of its home directory (contract O-WHY-1).

use super::read::region_name;
use super::{Context, GROUP_WAIT, descriptions, events, view};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{RequestId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer::session_event::Kind;
use pontoon_proto::peer::{Closed, ClosesReply, ClosesRequest, Refused, SessionEvent, Visit};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::{Directory, Session};
use std::ops::RangeInclusive;
use tonic::Status;

/// Maximum number of events of each kind that one node reports.
const EVENTS_MAX: u32 = 50;

/// Maximum number of other sessions in an explanation.
const OTHERS_MAX: usize = 20;

/// A worker's death within this time of a session's end is shown with it, in milliseconds.
const DEATH_WITHIN_MS: u64 = 15_000;

/// The result of looking up the session in its home directory.
enum HomeLookup {
    /// The session exists.
    Exists(Box<pb::Session>),
    /// The session never existed, or has ended.
    None,
    /// The directory is unavailable.
    Unavailable,
}

impl Context {
    pub(crate) async fn explain_session(&self, text: &str) -> Result<pb::Explanation, Status> {
        let id = match self.session_named(text).await {
            Ok(id) if text.parse::<RequestId>().is_ok() => id,
            named => self.latest_session(text, named).await?,
        };
        let question = ClosesRequest {
            request_id: id.to_bytes().to_vec().into(),
            limit: EVENTS_MAX,
            ..ClosesRequest::default()
        };
        let (answers, home) = tokio::join!(self.ask_nodes(&question), self.ask_home(id));
        let catalog = self.catalog();
        let mut known = Known::default();
        for (node, answer) in answers {
            let name = view::node_name(&catalog, node);
            match answer {
                Some(answer) => known.add(&name, answer),
                None => known.unheard.push(name),
            }
        }
        events::merge(&mut known.events);
        let period = known.period(&home);
        let mut explanation = known.explain(&catalog, id, home, clock::unix_ms());
        if let Some(group) = id.region().and_then(|region| self.cluster.region(region)) {
            add_state(&mut explanation, &group.state(), id);
        }
        let (of_worker, others) = tokio::join!(
            self.worker_happenings(&explanation.worker_id, period),
            self.other_sessions(&explanation)
        );
        explanation.happenings.extend(of_worker);
        explanation.happenings.sort_by_key(|one| one.time_unix_ms);
        explanation.others = others;
        Ok(explanation)
    }

    /// The live session with a name. Without one, the latest session or failed open with that name, or else of that user.
    async fn latest_session(
        &self,
        text: &str,
        named: Result<RequestId, Status>,
    ) -> Result<RequestId, Status> {
        let live = |name: &str, user: &str| {
            let request = pb::ListSessionsRequest {
                name: name.to_owned(),
                user: user.to_owned(),
                ..Default::default()
            };
            self.list_sessions(&request).map(|reply| reply.sessions)
        };
        if text.is_empty() || !live(text, "")?.is_empty() {
            return named;
        }
        let events = self
            .find_events(self.search(&format!("\"{text}\"")), EVENTS_MAX)
            .await
            .events;
        let latest = |is_wanted: &dyn Fn(&SessionEvent) -> bool| {
            RequestId::from_slice(&events.iter().find(|event| is_wanted(event))?.request_id)
        };
        let newest_live = live("", text)?
            .into_iter()
            .min_by_key(|session| session.age_ms);
        let found = latest(&|event| event.name == text)
            .or_else(|| newest_live?.request_id.parse().ok())
            .or_else(|| latest(&|event| events::user(event) == text));
        found.map_or(named, Ok)
    }

    /// The pauses and the death of a worker, within a session's `period` in milliseconds ago.
    async fn worker_happenings(
        &self,
        worker: &str,
        period: RangeInclusive<u64>,
    ) -> Vec<pb::Happening> {
        let Ok(worker) = worker.parse::<WorkerId>() else {
            return Vec::new();
        };
        let request = ClosesRequest {
            worker: worker.to_bytes().to_vec().into(),
            limit: EVENTS_MAX,
            without_tunnels: true,
            ..Default::default()
        };
        let mut pauses = Vec::new();
        let mut death = None;
        for reply in self
            .ask_nodes(&request)
            .await
            .into_iter()
            .filter_map(|(_, reply)| reply)
        {
            pauses.extend(reply.events);
            death = death.or(reply
                .closed
                .into_iter()
                .find(|closed| closed.reason == "worker_dead"));
        }
        events::merge(&mut pauses);
        pauses.retain(|pause| {
            pause.ago_ms <= *period.end() && pause.ago_ms + pause.lasted_ms >= *period.start()
        });
        let death = death
            .filter(|closed| closed.ago_ms.abs_diff(*period.start()) < DEATH_WITHIN_MS)
            .map(|closed| pb::Happening {
                time_unix_ms: clock::unix_ms().saturating_sub(closed.ago_ms),
                what: "worker".to_owned(),
                text: format!("the worker's sidecar reported: {}", closed.text),
                ..Default::default()
            });
        pauses.iter().map(happening).chain(death).collect()
    }

    /// The ends and failed opens of the other sessions with a session's name, or of its user if it has none.
    async fn other_sessions(&self, of: &pb::Explanation) -> Vec<pb::SessionEvent> {
        let user =
            pontoon_auth::user_name(&of.subject, Some(&of.key_id).filter(|id| !id.is_empty()));
        let text = if of.name.is_empty() { &user } else { &of.name };
        if text.is_empty() {
            return Vec::new();
        }
        let events = self
            .find_events(self.search(&format!("\"{text}\"")), EVENTS_MAX)
            .await
            .events;
        let catalog = self.catalog();
        let is_wanted = |event: &&SessionEvent| {
            let tenant = TenantId::from_slice(&event.tenant).and_then(|id| catalog.tenant(id));
            // With `--session-key subject`, a name ends with a space, and keys without a subject have the same one.
            let is_same = if of.name.is_empty() {
                events::user(event) == user
            } else {
                event.name == of.name
                    && event.function_name == of.qualified_function
                    && (!of.name.ends_with(' ') || events::user(event) == user)
            };
            is_same
                && matches!(event.kind(), Kind::Ended | Kind::Failed)
                && tenant.is_none_or(|tenant| tenant.name == of.tenant)
        };
        let others = events.iter().filter(is_wanted).map(events::describe);
        others
            .filter(|event| event.request_id != of.request_id)
            .take(OTHERS_MAX)
            .collect()
    }

    async fn ask_home(&self, id: RequestId) -> HomeLookup {
        let Some(region) = id.region() else {
            return HomeLookup::None;
        };
        let Some(group) = self.cluster.region(region) else {
            return HomeLookup::None;
        };
        let read = group.read(GROUP_WAIT).await;
        let catalog = self.catalog();
        let is_certain = read.is_ok();
        let directory = read.unwrap_or_else(|_| group.state());
        match directory.session(id) {
            Some(session) => {
                let name = region_name(&catalog, region);
                let session = view::session(&catalog, &name, &directory, session);
                HomeLookup::Exists(Box::new(session))
            }
            None if is_certain => HomeLookup::None,
            None => HomeLookup::Unavailable,
        }
    }
}

/// The merged records of all nodes.
#[derive(Default)]
struct Known {
    visits: Vec<(String, Visit)>,
    tunnels: Vec<(String, Closed)>,
    refused: Vec<(String, Refused)>,
    /// Newest first, once they are merged.
    events: Vec<SessionEvent>,
    unheard: Vec<String>,
}

impl Known {
    fn add(&mut self, node: &str, answer: ClosesReply) {
        fn of<T>(node: &str, all: Vec<T>) -> impl Iterator<Item = (String, T)> {
            all.into_iter().map(move |one| (node.to_owned(), one))
        }
        self.visits.extend(of(node, answer.visits));
        self.refused.extend(of(node, answer.refused));
        // Skip tunnels that closed for a reason that is already reported.
        let is_notable = |closed: &Closed| !matches!(&*closed.reason, "released" | "session_ended");
        let tunnels = answer.closed.into_iter().filter(is_notable).collect();
        self.tunnels.extend(of(node, tunnels));
        self.events
            .extend(answer.ended.into_iter().chain(answer.events));
    }

    fn last(&self, kind: Kind) -> Option<&SessionEvent> {
        self.events.iter().find(|event| event.kind() == kind)
    }

    /// The session's end and its start, in milliseconds ago.
    fn period(&self, home: &HomeLookup) -> RangeInclusive<u64> {
        match (home, self.last(Kind::Ended)) {
            (HomeLookup::Exists(session), _) => {
                0..=session
                    .age_ms
                    .max(self.last(Kind::Opened).map_or(0, |opened| opened.ago_ms))
            }
            (_, Some(ended)) => ended.ago_ms..=ended.ago_ms + self.lasted_ms(ended),
            _ => 0..=self.last(Kind::Opened).map_or(0, |opened| opened.ago_ms),
        }
    }

    fn explain(
        self,
        catalog: &Catalog,
        id: RequestId,
        home: HomeLookup,
        now: u64,
    ) -> pb::Explanation {
        let region = id.region().and_then(|region| catalog.region(region));
        let mut explanation = pb::Explanation {
            request_id: id.to_string(),
            region: region.map_or_else(String::new, |region| region.name.clone()),
            happenings: self.happenings(now),
            ..pb::Explanation::default()
        };
        if let Some((_, visit)) = self.visits.first() {
            set_tenant(
                &mut explanation,
                catalog,
                TenantId::from_slice(&visit.tenant),
            );
            set_version(
                &mut explanation,
                catalog,
                VersionId::from_slice(&visit.version),
            );
            set_worker(&mut explanation, &visit.worker, visit.slot);
        }
        if let Some(event) = self
            .events
            .iter()
            .find(|event| event.kind() != Kind::State)
            .or(self.events.first())
        {
            set_worker(&mut explanation, &event.worker, event.slot);
            explanation.worker.clone_from(&event.worker_name);
            explanation.worker_host.clone_from(&event.worker_host);
            explanation.reason.clone_from(&event.reason);
            explanation.cause.clone_from(&event.cause);
            explanation.name.clone_from(&event.name);
            set_tenant(
                &mut explanation,
                catalog,
                TenantId::from_slice(&event.tenant),
            );
            set_version(
                &mut explanation,
                catalog,
                VersionId::from_slice(&event.version),
            );
            explanation.subject.clone_from(&event.subject);
            explanation.key_id = view::id_text(&event.key);
        }
        let (state, summary) = match (&home, self.last(Kind::Ended)) {
            (HomeLookup::Exists(session), _) => {
                set_tenant(&mut explanation, catalog, session.tenant_id.parse().ok());
                explanation.name.clone_from(&session.name);
                explanation.worker.clone_from(&session.worker);
                explanation.worker_host.clone_from(&session.worker_host);
                explanation.subject = session.subject.clone();
                explanation.key_id = session.key_id.clone();
                set_version(&mut explanation, catalog, session.version_id.parse().ok());
                if let Ok(worker) = session.worker_id.parse::<WorkerId>() {
                    set_worker(&mut explanation, &worker.to_bytes(), session.slot);
                }
                (&*session.state, self.lives(session))
            }
            (_, Some(ended)) => ("ended", descriptions::ended(ended, self.lasted_ms(ended))),
            _ if let Some(failed) = self.last(Kind::Failed) => {
                let [ago, waited] = [failed.ago_ms, failed.lasted_ms].map(descriptions::span);
                (
                    "failed",
                    format!(
                        "It failed to open {ago} ago, after {waited}: {}.",
                        descriptions::why_failed(failed)
                    ),
                )
            }
            (HomeLookup::Unavailable, None) => (
                "unknown",
                "The session's state is unknown, because its region's group has no leader. See \
                 `pontoon cluster health`."
                    .into(),
            ),
            (HomeLookup::None, None) if !self.visits.is_empty() || !self.events.is_empty() => (
                "ended",
                "It has ended, and no reachable node has a record of the reason.".into(),
            ),
            (HomeLookup::None, None) => self.no_session(id, region.is_some()),
        };
        explanation.state = state.into();
        explanation.summary = summary;
        if let Some(last) = self.last(Kind::State) {
            [explanation.session_key, explanation.serial] =
                pontoon_proto::state_texts(&last.session_key, last.serial);
            if last.reason != "restored" {
                explanation.summary += &format!(" Then {}.", descriptions::transfer(&last.reason));
            }
        }
        explanation.unheard = self.unheard;
        explanation
    }

    fn lives(&self, session: &pb::Session) -> String {
        match &*session.state {
            "queued" => "It is waiting for a free slot: its client has no response yet.".into(),
            "held" => "It is open, with no client connected: it can be resumed.".into(),
            "dormant" => "Its worker has been unreachable for longer than --grace. It continues if the worker returns before a call needs it.".into(),
            _ => {
                let visits = self.visits.iter();
                let present = visits.filter(|(_, visit)| visit.left_ms.is_none());
                let present = match present.count() {
                    // The client's node does not respond.
                    0 => "a client".to_owned(),
                    1 => "one client connection".to_owned(),
                    count => format!("{count} client connections"),
                };
                let nodes = session.entered_at.join(", ");
                format!("It is open, with {present} at {nodes}.")
            }
        }
    }

    /// The state and summary for an id that no client is known to have entered.
    fn no_session(&self, id: RequestId, is_of_region: bool) -> (&'static str, String) {
        let (state, refused) = match self.refused.len() {
            0 => ("unknown", String::new()),
            1 => ("refused", "A call that named it was rejected. ".to_owned()),
            count => (
                "refused",
                format!("{count} calls that named it were rejected. "),
            ),
        };
        let why = match (id.region(), is_of_region) {
            (None, _) => {
                "This is not a session id: the client generated it, or it belongs to a call \
                 without a session. `pontoon calls ID` shows such a call."
            }
            (_, false) => {
                "The id names a region that this cluster does not have: it comes from another cluster, or is mistyped."
            }
            _ => {
                "No reachable node has a record of this session: it ended more than an hour ago, \
                 or before the nodes of its region were started, or it was never opened; or the \
                 id comes from another cluster, or is mistyped."
            }
        };
        (state, refused + why)
    }

    fn happenings(&self, now: u64) -> Vec<pb::Happening> {
        let mut all = Vec::new();
        let mut add = |ago_ms: u64, node: &str, what: &str, client: &str, reason: &str, text| {
            all.push(pb::Happening {
                time_unix_ms: now.saturating_sub(ago_ms),
                node: node.into(),
                what: what.into(),
                client: client.into(),
                reason: reason.into(),
                text,
            });
        };
        for (node, visit) in &self.visits {
            let client = &visit.client;
            let text = format!("a client at {client} entered");
            add(visit.came_ms, node, "entered", client, "", text);
            if let Some(left) = visit.left_ms {
                let stayed = descriptions::span(visit.came_ms.saturating_sub(left));
                let (reason, how) = if visit.broken {
                    ("broken", "lost its connection")
                } else {
                    ("closed", "left")
                };
                let text = format!("the client at {client} {how} after {stayed}");
                add(left, node, "left", client, reason, text);
            }
        }
        for (node, closed) in &self.tunnels {
            let text = descriptions::tunnel(closed);
            add(closed.ago_ms, node, "tunnel", "", &closed.reason, text);
        }
        for (node, refused) in &self.refused {
            let Refused { client, text, .. } = refused;
            let text = format!("a call from {client} was rejected: {text}");
            let reason = &refused.fault;
            add(refused.ago_ms, node, "refused", client, reason, text);
        }
        all.splice(0..0, self.events.iter().rev().map(happening));
        all.sort_by_key(|one| one.time_unix_ms);
        // Report a client's repeated attempts once.
        all.dedup_by(|next, one| {
            (&next.what, &next.node, &next.text) == (&one.what, &one.node, &one.text)
        });
        all
    }

    /// The session's duration. The directory's figure may be too low, because its clock stops while it has no leader.
    fn lasted_ms(&self, ended: &SessionEvent) -> u64 {
        let came = self.visits.iter().map(|(_, visit)| visit.came_ms).max();
        let since = came.map(|came| came.saturating_sub(ended.ago_ms));
        ended.lasted_ms.max(since.unwrap_or(0))
    }
}

fn happening(event: &SessionEvent) -> pb::Happening {
    let pb::SessionEvent {
        time_unix_ms,
        what,
        reason,
        text,
        ..
    } = events::describe(event);
    pb::Happening {
        time_unix_ms,
        what,
        reason,
        text,
        ..Default::default()
    }
}

/// Adds the key and the serial of a session on a version with `--saved`, and says whether its name waits.
fn add_state(explanation: &mut pb::Explanation, directory: &Directory, id: RequestId) {
    let live = directory.session(id).and_then(Session::state_id);
    if let Some(state) = live.or_else(|| Some(directory.save(id)?.state)) {
        [explanation.session_key, explanation.serial] = state.texts();
    }
    if directory.is_saving(id) {
        explanation.summary +=
            " Its name waits for its save; `pontoon status` shows one that fails.";
    }
}

fn set_version(explanation: &mut pb::Explanation, catalog: &Catalog, version: Option<VersionId>) {
    let Some(version) = version else {
        return;
    };
    explanation.version_id = version.to_string();
    explanation.version = catalog.version_name(version).unwrap_or_default().to_owned();
    let function = catalog.version(version);
    let function = function.and_then(|version| catalog.function(version.function));
    if let Some(function) = function {
        explanation.function.clone_from(&function.name);
        explanation.qualified_function = catalog.qualified_name(function.id);
    }
}

fn set_worker(explanation: &mut pb::Explanation, worker: &[u8], slot: u32) {
    if let Some(worker) = WorkerId::from_slice(worker) {
        explanation.worker_id = worker.to_string();
        explanation.slot = Some(slot);
    }
}

fn set_tenant(explanation: &mut pb::Explanation, catalog: &Catalog, tenant: Option<TenantId>) {
    if let Some(tenant) = tenant.and_then(|tenant| catalog.tenant(tenant)) {
        explanation.tenant.clone_from(&tenant.name);
    }
}
