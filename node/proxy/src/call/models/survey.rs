//! Reads the current model lists of a function's workers: to merge Ollama's lists (C-MOD-7), and to find a model that the catalog
//! doesn't have yet (C-MOD-6). It has the limits of the lookups in [`super::holder`].

use super::holder::{ASKED_MAX, Candidate, FAN_OUT, Holder};
use crate::auth::identity::Caller;
use crate::call::select::admit::Terms;
use crate::call::{Call, local};
use crate::llm::MODELS;
use crate::session::SessionService;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::{Response, StatusCode};
use pontoon_net::clock;
use pontoon_proto::MODEL_LIST_BYTES_MAX;
use pontoon_proto::fault::Fault;
use pontoon_raft::catalog::base_name;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::slice;
use std::time::Duration;
use tokio::time::timeout_at;

/// The timeout of a whole survey. A hung worker delays each response to an unknown model by this much.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum size of a merged list.
const MERGED_MAX: usize = 4 << 20;

/// OpenAI's list, or one of Ollama's.
#[derive(Deserialize)]
struct List<'a> {
    #[serde(borrow)]
    data: Option<Vec<&'a RawValue>>,
    #[serde(borrow)]
    models: Option<Vec<&'a RawValue>>,
}

#[derive(Deserialize)]
struct Names {
    id: Option<String>,
    model: Option<String>,
    name: Option<String>,
}

fn name_of(entry: &RawValue) -> Option<String> {
    let Names { id, model, name } = serde_json::from_str(entry.get()).ok()?;
    id.or(model).or(name)
}

impl<J: SessionService> Call<'_, J> {
    /// Calls `read` with the list of each worker that returns one in time.
    async fn survey<'t>(
        &self,
        caller: &Caller,
        candidates: &[Candidate<'t>],
        path: &str,
        mut read: impl FnMut(Candidate<'t>, List<'_>),
    ) -> Result<(), Fault> {
        if candidates.is_empty() {
            return Ok(());
        }
        let _permit = self.cx.objects.permit(caller, candidates).await?;
        let deadline = clock::now() + TIMEOUT;
        let mut waiting = candidates.iter().take(ASKED_MAX);
        let mut asked = FuturesUnordered::new();
        loop {
            for &one in waiting.by_ref().take(FAN_OUT - asked.len()) {
                asked.push(
                    self.ask(caller, one, path, MODEL_LIST_BYTES_MAX)
                        .map(move |response| (one, response)),
                );
            }
            let Ok(Some((one, response))) = timeout_at(deadline, asked.next()).await else {
                return Ok(());
            };
            if let Some((StatusCode::OK, body)) = response
                && let Ok(list) = serde_json::from_slice(&body)
            {
                read(one, list);
            }
        }
    }

    /// The workers with `--models auto` that list a model now.
    pub(crate) async fn find_listing(
        &self,
        caller: &Caller,
        all: &[Terms],
        model: &str,
    ) -> Result<Option<Holder>, Fault> {
        let catalog = self.cx.catalog.state();
        let mut candidates = self.candidates(all);
        candidates.retain(|one| {
            catalog
                .models(one.version.id)
                .is_some_and(|models| models.only().is_empty())
        });
        let mut found = Vec::new();
        let read = |one, list: List<'_>| {
            let mut names = list.data.into_iter().flatten().filter_map(name_of);
            found.extend(
                names
                    .any(|name| base_name(&name) == base_name(model))
                    .then_some(one),
            );
        };
        self.survey(caller, &candidates, MODELS, read).await?;
        Ok(Holder::of(&found))
    }

    /// The response to `/api/tags` or `/api/ps` for all workers. `None` if there is only one, or none has such a list.
    pub(crate) async fn merge_lists(
        &self,
        caller: &Caller,
        terms: &Terms,
    ) -> Result<Option<Response<Bytes>>, Fault> {
        let candidates = self.candidates(slice::from_ref(terms));
        if candidates.len() < 2 {
            return Ok(None);
        }
        let catalog = self.cx.catalog.state();
        let path = self.parts.uri.path();
        let mut merged: Option<BTreeMap<_, String>> = None;
        let mut room = MERGED_MAX;
        let read = |one: Candidate<'_>, list: List<'_>| {
            let Some(entries) = list.models else { return };
            let merged = merged.get_or_insert_default();
            for (name, entry) in entries
                .into_iter()
                .filter_map(|entry| Some((name_of(entry)?, entry.get())))
            {
                let is_allowed = catalog
                    .models(one.version.id)
                    .is_none_or(|models| models.allows(&name));
                // `/api/ps` has an entry for each loaded copy.
                let key = (name, (path == "/api/ps").then_some(one.worker));
                if is_allowed && entry.len() <= room && !merged.contains_key(&key) {
                    room -= entry.len();
                    merged.insert(key, entry.to_owned());
                }
            }
        };
        self.survey(caller, &candidates, path, read).await?;
        let body = merged.map(|entries| {
            format!(
                r#"{{"models":[{}]}}"#,
                Vec::from_iter(entries.into_values()).join(",")
            )
        });
        Ok(body.map(|body| local::with_body(StatusCode::OK, "application/json", body.into())))
    }
}
