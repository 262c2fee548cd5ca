//! Resolves `x-pontoon-worker`, with which the owner of a function sends a stateless call to one of its workers (C-ANY-12).

use super::admit::Terms;
use crate::admission::{CallRequest, Eligible};
use crate::auth::identity::Caller;
use crate::call::Call;
use crate::call::acquire::locate::Located;
use crate::session::SessionService;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::WORKER;
use pontoon_proto::id::WorkerId;
use std::slice;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The maximum number of candidates in the error for an ambiguous name.
const CANDIDATES_MAX: usize = 8;

/// How often a waiting call checks whether its worker has a successor.
const SUCCESSOR_INTERVAL: Duration = Duration::from_millis(500);

impl<J: SessionService> Call<'_, J> {
    /// Sets the call's worker, and narrows the terms to its version.
    pub(crate) fn choose_worker(
        &mut self,
        caller: &Caller,
        terms: &mut Terms,
    ) -> Result<(), Fault> {
        let catalog = self.cx.catalog.state();
        let is_unlimited = caller
            .key()
            .is_some_and(|key| catalog.allowed(key).is_empty());
        if !is_unlimited || caller.tenant != terms.function.tenant {
            let reason =
                "x-pontoon-worker needs a key of the function's own tenant, without --allow";
            self.log.reason = Some(reason);
            return Err(self.explain(Fault::NotAuthorized, Some(reason.to_owned())));
        }
        let name = self.worker_name();
        let mut found = Vec::new();
        for version in terms.versions.iter() {
            let workers = self.cx.balancer.workers_named(version.id, name);
            found.extend(workers.into_iter().map(|worker| (version.clone(), worker)));
        }
        let (fault, detail) = match &found[..] {
            [(version, worker)] if catalog.stateless(version.id) => {
                terms.versions = Arc::new([version.clone()]);
                self.chosen = Some(Box::new(*worker));
                return Ok(());
            }
            [_] => (Fault::NotSupported, "x-pontoon-worker needs a stateless version".to_owned()),
            [] => (
                Fault::FunctionNotFound,
                "x-pontoon-worker must be the id, name or host of one of its workers: see `pontoon worker list`".to_owned(),
            ),
            several => {
                let ids = several.iter().take(CANDIDATES_MAX).map(|(_, id)| self.cx.balancer.describe_worker(*id));
                let ids = Vec::from_iter(ids).join(", ");
                (Fault::FunctionNotFound, format!("x-pontoon-worker matches several workers; use an id: {ids}"))
            }
        };
        Err(self.explain(fault, Some(detail)))
    }

    /// The header's value; empty unless there is exactly one.
    fn worker_name(&self) -> &str {
        let mut values = self.parts.headers.get_all(WORKER).iter();
        let name = values.next().filter(|_| values.next().is_none());
        name.and_then(|value| str::from_utf8(value.as_bytes().trim_ascii()).ok())
            .unwrap_or_default()
    }

    /// As [`Call::assign`]. `None` if another worker has the chosen name by now, because a restarted one has a new id.
    pub(crate) async fn assign_chosen(
        &self,
        request: &CallRequest,
        worker: WorkerId,
    ) -> Option<Result<Located<J::Handle>, Fault>> {
        let is_replaced = || {
            let named = self
                .cx
                .balancer
                .workers_named(request.versions[0].id, self.worker_name());
            matches!(named[..], [other] if other != worker)
        };
        let replaced = async {
            while !is_replaced() {
                sleep(SUCCESSOR_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            located = self.assign(request) => Some(located),
            () = replaced => None,
        }
    }

    /// Narrows a call to its chosen worker, which must have the call's model.
    pub(crate) async fn narrow_to_chosen(
        &mut self,
        caller: &Caller,
        terms: &Terms,
        worker: WorkerId,
        eligible: &Eligible,
    ) -> Result<Eligible, Fault> {
        let catalog = self.cx.catalog.state();
        let lacks = |name| {
            let models = catalog.models(terms.versions[0].id);
            models.is_some_and(|models| models.worker_has(worker, name) == Some(false))
        };
        // The catalog may not have the latest pull yet.
        if let Eligible::WithModel(name) = eligible
            && lacks(name)
            && self.parts.uri.path() != "/api/pull"
            && self
                .find_listing(caller, slice::from_ref(terms), name)
                .await?
                .is_none()
        {
            let detail = "the worker in x-pontoon-worker does not list this model".to_owned();
            return Err(self.explain(Fault::FunctionNotFound, Some(detail)));
        }
        Ok(Eligible::Exactly(worker))
    }
}
