//! Narrows a call to the versions and workers that have its model (C-MOD) or its stored object (C-OBJ).
//!
//! The [`plan`] decides how. [`resolve`] gives a name its meaning in the catalog, and for anything newer the node has a [`lookup`] ask the
//! workers, whose responses stay in its [`cache`]. The same parts find a function [`by_content`], and [`list`] the models.
//! A change of a model happens [`everywhere`].

pub(super) mod by_content;
pub(super) mod cache;
mod everywhere;
mod list;
pub(super) mod lookup;
mod plan;
pub(super) mod resolve;

use super::authenticate::Identity;
use super::body::buffer::Limits;
use super::body::{self, Body};
use super::exchange::Exchange;
use super::select::admit::CallSettings;
use super::select::selection::Selection;
use super::stop::{CallError, Stop};
use super::{Call, local};
use cache::{Holder, Pull};
use http::StatusCode;
use lookup::{Candidate, WorkerLookup, holder_of};
use plan::{ByCatalog, ByWorkers, Facts, Mode, Plan, Uses};
use pontoon_llm::{Class, ModelChange};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Dialect;
use pontoon_proto::id::WorkerId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Version;
use pontoon_scheduler::{Eligible, SessionService};
use std::sync::Arc;

const COMPRESSED_FOR_LIST: &str =
    "the body is compressed, and this function allows only some models; send it uncompressed";

const NEEDS_MODEL: &str =
    "this function allows only some models, so the request must name one and no other";

const AMBIGUOUS_CHANGE: &str =
    "several workers may have this model, so name it once, in an uncompressed JSON body";

/// The workers that can serve a call.
pub(super) struct EligibleWorkers {
    pub(super) versions: Arc<[Arc<Version>]>,
    pub(super) eligible: Eligible,
    /// Its model, as the workers list it.
    pub(super) model: Option<Arc<str>>,
    /// It is a pull that takes no slot while this exists.
    pub(super) pull: Option<Pull>,
    /// The workers that must make the same change as its own.
    pub(super) others: Vec<Candidate>,
}

impl EligibleWorkers {
    fn any(terms: &CallSettings) -> Self {
        Self {
            versions: terms.versions.clone(),
            eligible: Eligible::All,
            model: None,
            pull: None,
            others: Vec::new(),
        }
    }

    /// Only these workers, if they are of one of the versions.
    fn held_by(mut self, holder: Option<Holder>) -> Self {
        if let Some(holder) = holder
            && let Some(version) = self.versions.iter().find(|one| one.id == holder.version)
        {
            self.versions = Arc::new([version.clone()]);
            self.eligible = Eligible::Only(holder.workers);
        }
        self
    }
}

/// The limits within which the body must be read before [`narrow`], if it is needed.
pub(super) fn needs_body<J: SessionService>(
    call: &Call<'_, J>,
    selection: &Selection,
    body: &Body,
) -> Option<Limits> {
    plan::needs_body(
        facts(call, &selection.terms, body)?,
        selection.terms.has_user_limits,
        || has_choice(call, selection, &selection.terms.versions),
    )
}

pub(super) async fn narrow<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    selection: &Selection,
    body: &Body,
) -> Result<EligibleWorkers, Stop> {
    let narrower = PlanExecutor {
        call,
        identity,
        selection,
    };
    let mut narrowed = EligibleWorkers::any(&selection.terms);
    // The lookups are boxed, because most calls don't need their memory.
    if let Some(facts) = facts(call, &selection.terms, body) {
        let Plan { catalog, workers } = plan::plan(facts);
        match catalog {
            ByCatalog::Any => {}
            ByCatalog::Model(uses) => narrowed = narrower.by_model(&uses).await?,
            ByCatalog::ListModels(id) => match Box::pin(by_content::list(
                call,
                identity,
                Some(selection.terms.function.id),
                id,
            ))
            .await? {},
        }
        // An absorbed call may have any path, so it must not make the node ask the workers.
        if workers != ByWorkers::Any && !call.is_absorbed() {
            narrowed = Box::pin(narrower.by_workers(narrowed, workers)).await?;
        }
    }
    match selection.chosen {
        Some(worker) => Ok(Box::pin(narrower.to_chosen(narrowed, worker)).await?),
        None => Ok(narrowed),
    }
}

/// Returns a future that makes the call's change on the other workers, and reports to its exchange. It never ends.
pub(super) fn change_others<'a, J: SessionService>(
    call: &'a Call<'a, J>,
    identity: Identity,
    candidates: Vec<Candidate>,
    exchange: &mut Exchange,
) -> impl Future<Output = !> + use<'a, J> {
    let (body, done) = exchange.join();
    async move {
        if let Some(change) = call.route.change() {
            let pool = WorkerLookup {
                call,
                identity: &identity,
                candidates,
            };
            let _or_ended = done.send(everywhere::change(&pool, change, body).await);
        }
        std::future::pending().await
    }
}

/// `None` for a call that knows nothing of LLMs.
fn facts<'a, J: SessionService>(
    call: &Call<'a, J>,
    terms: &CallSettings,
    body: &'a Body,
) -> Option<Facts<'a>> {
    if call.is_probe || !terms.interfaces.any_openai() {
        return None;
    }
    let catalog = call.cx.catalog.state();
    let modes = terms
        .versions
        .iter()
        .map(|one| match catalog.models(one.id) {
            None => Mode::NoModels,
            Some(models) if models.only().is_empty() => Mode::Auto,
            Some(_) => Mode::Declared,
        });
    let (mode, has_all_lists) = modes.fold((Mode::NoModels, true), |(most, all), mode| {
        (most.max(mode), all && mode != Mode::NoModels)
    });
    Some(Facts {
        request: call.parts,
        route: call.route,
        is_plain: call.head.dialect == Dialect::Plain,
        is_upgrade: call.upgrade().is_some(),
        has_body: body.exists,
        fields: body.fields(),
        mode,
        has_all_lists,
    })
}

/// Whether several workers with `--api openai` could take the call.
fn has_choice<J: SessionService>(
    call: &Call<'_, J>,
    selection: &Selection,
    versions: &[Arc<Version>],
) -> bool {
    let balancer = &call.cx.balancer;
    let workers = versions
        .iter()
        .filter(|one| selection.terms.interfaces.is_openai(one.id));
    selection.chosen.is_none()
        && !matches!(versions, [only] if !balancer.has_several_workers(only.id))
        && workers
            .map(|one| balancer.workers(one.id).len())
            .sum::<usize>()
            > 1
}

/// Carries a plan out.
struct PlanExecutor<'a, J: SessionService> {
    call: &'a Call<'a, J>,
    identity: &'a Identity,
    selection: &'a Selection,
}

impl<'a, J: SessionService> PlanExecutor<'a, J> {
    fn lookup(&self, versions: &Arc<[Arc<Version>]>) -> WorkerLookup<'a, J> {
        let terms = CallSettings {
            versions: versions.clone(),
            ..self.selection.terms.clone()
        };
        WorkerLookup {
            call: self.call,
            identity: self.identity,
            candidates: lookup::candidates(self.call, &terms, self.selection.chosen),
        }
    }

    async fn by_workers(
        &self,
        narrowed: EligibleWorkers,
        question: ByWorkers<'_>,
    ) -> Result<EligibleWorkers, Stop> {
        let mut pool = self.lookup(&narrowed.versions);
        Ok(match question {
            ByWorkers::Object(path) => self.by_object(narrowed, &path).await?,
            ByWorkers::Everywhere(change) => {
                let listing = everywhere::listing(&mut pool, change.model).await?;
                match change.if_new().filter(|_| listing.is_empty()) {
                    Some(question) => Box::pin(self.by_workers(narrowed, question)).await?,
                    None => everywhere::narrow(pool, narrowed, listing, &change).await?,
                }
            }
            _ if pool.candidates.len() < 2 => narrowed,
            ByWorkers::Ambiguous => {
                return Err(CallError::with_detail(Fault::NoModel, AMBIGUOUS_CHANGE).into());
            }
            ByWorkers::Merge { has_copies } => match pool.merged_list(has_copies).await? {
                Some(list) => {
                    return Err(Stop::Respond(Box::new(local::with_body(
                        StatusCode::OK,
                        "application/json",
                        list.into(),
                    ))));
                }
                None => narrowed,
            },
            ByWorkers::Route(path) if narrowed.eligible == Eligible::All => {
                pool.drop_unweighted();
                let is_narrower = pool.retain_with_route(path).await?;
                narrowed
                    .held_by(holder_of(&Vec::from_iter(&pool.candidates)).filter(|_| is_narrower))
            }
            ByWorkers::Installed(model) => {
                narrowed.held_by(holder_of(&pool.search_model(&model).await?.found))
            }
            ByWorkers::Fixed(base) => {
                if let Some(base) = base
                    && let holder @ Some(_) = holder_of(&pool.search_model(base).await?.found)
                {
                    return Ok(narrowed.held_by(holder));
                }
                let caller = &self.identity.caller;
                narrowed.held_by(holder_of(
                    pool.choose_by_hash(&caller.owner.0).await?.as_slice(),
                ))
            }
            ByWorkers::Any | ByWorkers::Route(_) => narrowed,
        })
    }

    async fn by_model(&self, uses: &Uses) -> Result<EligibleWorkers, CallError> {
        let cx = self.call.cx;
        let caller = &self.identity.caller;
        let terms = &self.selection.terms;
        let resolve = |catalog: &Catalog| resolve::workers(catalog, caller, &terms.versions, uses);
        let resolved = match (resolve(&cx.catalog.state()), uses) {
            (Err(Fault::FunctionNotFound), Uses::Model(model))
                if let Some(versions) = self.loading(model) =>
            {
                Ok(resolve::Resolved {
                    versions,
                    model: Some(Arc::clone(model)),
                })
            }
            (Err(Fault::FunctionNotFound), Uses::Model(model)) if self.servers_decide(model) => {
                return Ok(
                    Box::pin(self.prefer_listing(EligibleWorkers::any(terms), model)).await?,
                );
            }
            (Err(Fault::FunctionNotFound), _) => Box::pin(cx.in_catalog(resolve)).await,
            (resolved, _) => resolved,
        };
        match (resolved, uses) {
            (Ok(resolve::Resolved { versions, model }), _) => {
                let eligible = model.clone().map_or(Eligible::All, Eligible::WithModel);
                Ok(EligibleWorkers {
                    versions,
                    eligible,
                    model,
                    pull: None,
                    others: Vec::new(),
                })
            }
            (Err(Fault::FunctionNotFound), Uses::Model(model)) => {
                match Box::pin(self.lookup(&terms.versions).find_model_holder(model)).await? {
                    None => Err(list::not_found(
                        &cx.catalog.state(),
                        caller,
                        Some(terms.function.id),
                        model,
                    )),
                    holder => Ok(EligibleWorkers::any(terms).held_by(holder)),
                }
            }
            (Err(fault @ Fault::NoModel), _) if body::is_compressed(self.call.parts) => {
                Err(CallError::with_detail(fault, COMPRESSED_FOR_LIST))
            }
            (Err(fault @ Fault::NoModel), _) => Err(CallError::with_detail(fault, NEEDS_MODEL)),
            (Err(fault), _) => Err(fault.into()),
        }
    }

    /// The versions whose new workers may turn out to have a model that no other has. The call waits for their lists.
    fn loading(&self, model: &str) -> Option<Arc<[Arc<Version>]>> {
        let cx = self.call.cx;
        let catalog = cx.catalog.state();
        let terms = &self.selection.terms;
        let is_loading = |one: &&Arc<Version>| {
            resolve::is_loading(&catalog, one, || cx.balancer.awaits_models(one.id))
        };
        let versions: Arc<[_]> = terms.versions.iter().filter(is_loading).cloned().collect();
        (!versions.is_empty()
            && !resolve::is_out_of_reach(&catalog, &self.identity.caller, terms.function.id, model))
        .then_some(versions)
    }

    fn servers_decide(&self, model: &str) -> bool {
        let catalog = self.call.cx.catalog.state();
        let all = self
            .selection
            .terms
            .versions
            .iter()
            .map(|one| catalog.models(one.id).map(AsRef::as_ref));
        self.call.route.class() == Some(Class::Run)
            && resolve::servers_decide(all, clock::unix_seconds())
            && !resolve::was_listed(&catalog, self.selection.terms.function.id, model)
    }

    /// Narrows to the workers that list a model now, if any does.
    async fn prefer_listing(
        &self,
        narrowed: EligibleWorkers,
        model: &str,
    ) -> Result<EligibleWorkers, Fault> {
        if !has_choice(self.call, self.selection, &narrowed.versions) {
            return Ok(narrowed);
        }
        let holder = self
            .lookup(&narrowed.versions)
            .find_model_holder(model)
            .await?;
        Ok(narrowed.held_by(holder))
    }

    /// Narrows to those workers of an object that may have the call's model. Some servers would run their own model instead.
    async fn by_object(
        &self,
        narrowed: EligibleWorkers,
        path: &str,
    ) -> Result<EligibleWorkers, Fault> {
        let mut holder = self.selection.holder.clone();
        if holder.is_none() && has_choice(self.call, self.selection, &narrowed.versions) {
            holder = self
                .lookup(&narrowed.versions)
                .find_object_holder(path)
                .await?;
        }
        let catalog = self.call.cx.catalog.state();
        if let (Some(holder), Eligible::WithModel(name)) = (&mut holder, &narrowed.eligible)
            && let Some(models) = catalog.models(holder.version)
        {
            let workers = holder.workers.iter().copied();
            holder.workers = workers
                .filter(|worker| models.worker_has(*worker, name) != Some(false))
                .collect();
        }
        Ok(narrowed.held_by(holder.filter(|holder| !holder.workers.is_empty())))
    }

    /// Narrows a call to its chosen worker, which must have the call's model.
    async fn to_chosen(
        &self,
        mut narrowed: EligibleWorkers,
        worker: WorkerId,
    ) -> Result<EligibleWorkers, CallError> {
        let catalog = self.call.cx.catalog.state();
        let models = catalog.models(narrowed.versions[0].id);
        // The catalog may not have the latest pull yet.
        if let Eligible::WithModel(name) = &narrowed.eligible
            && models.is_some_and(|models| models.worker_has(worker, name) == Some(false))
            && self.call.route.class() != Some(Class::ChangeModel(ModelChange::Pull))
            && self
                .lookup(&narrowed.versions)
                .find_model_holder(name)
                .await?
                .is_none()
        {
            let detail = "the worker in x-pontoon-worker does not list this model";
            return Err(CallError::with_detail(Fault::FunctionNotFound, detail));
        }
        narrowed.eligible = Eligible::Exactly(worker);
        Ok(narrowed)
    }
}
