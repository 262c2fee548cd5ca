//! Searches the events of sessions at all nodes, and resolves the names in a search (O-WHY-2, O-CON-4).

use super::{Context, descriptions, view};
use pontoon_health::call_id;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::peer::session_event::Kind;
use pontoon_proto::peer::{ClosesRequest, Search, SessionEvent};
use std::collections::BTreeSet;
use uuid::Uuid;

/// The maximum number of ids of each kind that a search sends to the nodes.
const IDS_MAX: usize = 2_000;

/// The events that a search has found, newest first.
#[derive(Default)]
pub(crate) struct Found {
    pub(crate) events: Vec<SessionEvent>,
    /// The nodes that did not respond.
    pub(crate) unheard: Vec<String>,
}

/// Sorts events with the newest first, and drops the copies that several voters have kept.
pub(crate) fn merge(events: &mut Vec<SessionEvent>) {
    events.sort_by_key(|event| (event.ago_ms, event.kind() == Kind::Opened));
    let mut seen = BTreeSet::new();
    events.retain(|event| {
        let pause = (event.kind() == Kind::Paused).then(|| (event.worker.clone(), event.lasted_ms));
        seen.insert((
            event.kind,
            event.request_id.clone(),
            event.reason.clone(),
            pause,
        ))
    });
}

/// The name of an event's user.
pub(crate) fn user(event: &SessionEvent) -> String {
    pontoon_auth::user_name(&event.subject, Uuid::from_slice(&event.key).ok())
}

/// An event as the admin API shows it.
pub(crate) fn describe(event: &SessionEvent) -> pb::SessionEvent {
    let what = match event.kind() {
        Kind::Ended => "ended",
        Kind::Opened => "opened",
        Kind::Failed => "failed",
        Kind::State => "state",
        Kind::Paused => "paused",
    };
    pb::SessionEvent {
        time_unix_ms: clock::unix_ms().saturating_sub(event.ago_ms),
        what: what.to_owned(),
        request_id: view::id_text(&event.request_id),
        name: event.name.clone(),
        user: user(event),
        function: event.function_name.clone(),
        version: event.version_name.clone(),
        worker: view::machine_name(&event.worker_name, &event.worker_host).to_owned(),
        reason: event.reason.clone(),
        cause: event.cause.clone(),
        text: descriptions::event(event),
    }
}

impl Context {
    /// The newest `limit` events of each kind and node that a search selects. Of repeated failed opens, it has the last.
    pub(crate) async fn find_events(&self, search: Search, limit: u32) -> Found {
        let request = ClosesRequest {
            search: Some(search),
            limit,
            without_tunnels: true,
            ..Default::default()
        };
        let mut found = Found::default();
        for (node, reply) in self.ask_nodes(&request).await {
            match reply {
                Some(reply) => found
                    .events
                    .extend(reply.ended.into_iter().chain(reply.events)),
                None => found.unheard.push(view::node_name(&self.catalog(), node)),
            }
        }
        merge(&mut found.events);
        // A client's retries must not hide why its session has ended.
        let mut failures = BTreeSet::new();
        found.events.retain(|event| {
            event.kind() != Kind::Failed
                || failures.insert((
                    user(event),
                    event.function.clone(),
                    event.name.clone(),
                    event.reason.clone(),
                    event.cause.clone(),
                ))
        });
        found
    }

    /// The search for a text, with the ids of the records that calls and events know only by those.
    pub(crate) fn search(&self, text: &str) -> Search {
        let mut search = Search::new(text);
        if search.text.is_empty() {
            return search;
        }
        let catalog = self.catalog();
        let functions = catalog.functions().filter(|one| {
            search.matches(&one.name) || search.matches(&catalog.qualified_name(one.id))
        });
        let mut ids = BTreeSet::from_iter(functions.map(|one| one.id.0).take(IDS_MAX));
        ids.insert(call_id(text.trim().as_bytes()).0);
        ids.extend(
            search
                .text
                .strip_prefix("key ")
                .and_then(|id| Uuid::try_parse(id).ok()),
        );
        for (_, group) in self.cluster.regions() {
            let directory = group.state();
            let workers = directory.workers().filter(|one| {
                search.matches(&one.name)
                    || one
                        .host
                        .as_ref()
                        .is_some_and(|host| search.matches(&host.name))
            });
            ids.extend(workers.map(|one| one.id.0).take(IDS_MAX));
            let sessions = directory.sessions().filter(|one| {
                directory
                    .name_of(one.id)
                    .is_some_and(|name| search.matches(&name.text))
            });
            ids.extend(sessions.map(|one| one.id.0).take(IDS_MAX));
        }
        search.ids = ids
            .into_iter()
            .map(|id| id.as_bytes().to_vec().into())
            .collect();
        search
    }

    /// As [`Self::search`], and with the sessions that have had a matching name.
    pub(crate) async fn search_with_history(&self, text: &str) -> Search {
        let mut search = self.search(text);
        if !search.text.is_empty() {
            let ids = self
                .sessions_named(&search, |name| search.matches(name))
                .await;
            search.ids.extend(ids.into_iter().map(Into::into));
            search.ids.sort();
        }
        search
    }

    /// The ids of the live and the recent sessions whose names a search selects.
    pub(crate) async fn sessions_named(
        &self,
        search: &Search,
        is_wanted: impl Fn(&str) -> bool,
    ) -> BTreeSet<Vec<u8>> {
        let events = self
            .find_events(search.clone(), 200)
            .await
            .events
            .into_iter();
        let mut ids = BTreeSet::from_iter(
            events
                .filter(|event| !event.name.is_empty() && is_wanted(&event.name))
                .map(|event| event.request_id.to_vec()),
        );
        for (_, group) in self.cluster.regions() {
            let directory = group.state();
            let live = directory.sessions().filter(|one| {
                directory
                    .name_of(one.id)
                    .is_some_and(|name| is_wanted(&name.text))
            });
            ids.extend(live.map(|one| one.id.to_bytes().to_vec()).take(IDS_MAX));
        }
        ids
    }
}
