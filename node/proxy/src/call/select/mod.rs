//! Selects the function of a call, and checks that the caller may send this request to it.
//!
//! [`function`] finds out how the call names it: by an id, a [`function_name`], its [`host`] or its content. [`allow`] applies the
//! rules of a key, and [`admit`] computes the call's terms. An owner may have [`chosen`] a worker.

pub(super) mod admit;
pub(super) mod allow;
pub(super) mod browser;
pub(super) mod chosen;
pub(super) mod function;
pub(super) mod function_name;
pub(super) mod host;
pub(super) mod interface;
pub(super) mod selection;

use super::Call;
use super::acquire::inactive;
use super::authenticate::{Identity, identify};
use super::body::Body;
use super::body::buffer::Limits;
use super::cached_auth::{CachedAuth, Target};
use super::models::{self, by_content};
use super::progress::Progress;
use super::stop::{CallError, Reason, Stop};
use admit::CallSettings;
use allow::Scope;
use function::Destination;
use pontoon_auth::Caller;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Head, Wanted};
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_scheduler::SessionService;
use selection::Selection;
use std::sync::Arc;

pub(super) enum Selected {
    Function(Selection),
    /// The function or the worker depends on the request's body, which is not read yet.
    NeedsBody(Limits),
    /// The node mints a session token.
    Mint,
}

/// The versions that a call may get.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Versions {
    /// Also an inactive one, if the call's session is there.
    Any,
    Active,
}

pub(super) async fn select<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    body: &Body,
    versions: Versions,
    progress: &mut Progress<'_>,
) -> Result<Selected, Stop> {
    let caller = &identity.caller;
    let head = &call.head;
    let mut selection = match authorize(call, identity, body, progress).await? {
        Selected::Function(selection) => selection,
        other => return Ok(other),
    };
    let terms = &mut selection.terms;
    if versions == Versions::Any
        && let Some(of_session) = inactive::terms_of_session(call, caller, terms)
    {
        *terms = of_session;
    } else if !terms.is_active() && !matches!(head.session, Wanted::Named(_)) {
        // This replica may not know an active version yet (H-7).
        let version = call.version(caller)?;
        let function = terms.function.id;
        let admit = |catalog: &Catalog| {
            admit::admit(
                catalog,
                caller,
                function,
                version,
                selection.is_openai_only,
                head,
            )
        };
        *terms = Box::pin(call.cx.in_catalog(admit)).await?;
    }
    progress.use_json_errors_if(terms.interfaces.all(interface::is_openai));
    call.registration
        .set_caller(caller, Some(terms.function.id));
    check_target(call, caller, terms).await?;
    if head.chooses_worker {
        let (version, worker) = chosen::find(call, caller, terms)?;
        terms.versions = Arc::new([version]);
        selection.chosen = Some(worker);
    }
    Ok(match models::needs_body(call, &selection, body) {
        Some(limits) => Selected::NeedsBody(limits),
        None => Selected::Function(selection),
    })
}

/// Finds the function and its terms, from the connection's cache if possible.
pub(super) async fn authorize<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    body: &Body,
    progress: &mut Progress<'_>,
) -> Result<Selected, Stop> {
    let caller = &identity.caller;
    let head = &call.head;
    let catalog = call.cx.catalog.state();
    let cached = identity
        .cached
        .as_ref()
        .filter(|cached| cached.is_by(&catalog));
    if cached.is_none() && catalog.suspended(caller.tenant) {
        return Err(Fault::TenantSuspended.into());
    }
    let destination = function::destination(call.parts, head, call.route, caller, &catalog);
    // A minted token inherits the rules of its key.
    if destination == Ok(Destination::Mint) {
        return Ok(Selected::Mint);
    }
    let scope = allow::scope(call, caller)?;
    let destination = destination?;
    let is_by_content = destination == Destination::Content;
    if is_by_content && body.fields().is_none() {
        return Ok(Selected::NeedsBody(Limits::Reject));
    }
    progress.use_json_errors_if(is_by_content && body.model().is_some());
    let model = body
        .fields()
        .filter(|_| is_by_content)
        .and_then(|fields| call.route.model(fields));
    let target = Target::of(destination, model.as_deref());
    let known = cached
        .zip(target)
        .and_then(|(cached, target)| cached.terms(head, target));
    let mut selection = if let Some(terms) = known {
        progress.log.function = Some(terms.function.id);
        Selection::new(terms, is_by_content)
    } else {
        // Boxed, because most calls are cached.
        let selection = Box::pin(look_up(call, identity, destination, body, progress)).await?;
        // A valid entry is not replaced: if different calls alternate, the first kind stays fast and the others avoid the cost
        // of caching.
        if !call
            .connection
            .cached_auth()
            .is_some_and(|cached| cached.is_by(&catalog))
        {
            let entry = |target| {
                CachedAuth::of(
                    head,
                    target,
                    &selection.terms,
                    &catalog,
                    clock::unix_seconds(),
                )
            };
            call.connection.cache_auth(target.and_then(entry));
        }
        selection
    };
    if scope == Scope::Openai {
        limit_to_openai(call, caller, &mut selection)?;
    }
    Ok(Selected::Function(selection))
}

/// Removes the versions without `--api openai`, for a key that allows only inference.
fn limit_to_openai<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    selection: &mut Selection,
) -> Result<(), CallError> {
    let terms = &mut selection.terms;
    if terms.inactive.is_some() || !terms.interfaces.all(interface::is_openai) {
        let reason = Reason::Public("the key allows only inference, on versions with --api openai");
        let catalog = call.cx.catalog.state();
        let admitted = admit::admit_to_sessions(
            &catalog,
            caller,
            terms.function.id,
            call.version(caller)?,
            true,
            &call.head,
        );
        *terms = admitted.map_err(|_| CallError::because(Fault::NotAuthorized, reason))?;
    }
    selection.is_openai_only = true;
    Ok(())
}

async fn look_up<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    destination: Destination<'_>,
    body: &Body,
    progress: &mut Progress<'_>,
) -> Result<Selection, Stop> {
    let cx = call.cx;
    let caller = &identity.caller;
    let (function, holder) = match destination {
        Destination::Id(id) | Destination::OnlyOpenai(id) => (id, None),
        Destination::Name(name) => (
            cx.in_catalog(|catalog| function_name::by_name(catalog, caller, name))
                .await?,
            None,
        ),
        Destination::Host(label) => (
            cx.in_catalog(|catalog| function_name::by_host(catalog, caller, label))
                .await?,
            None,
        ),
        Destination::Content => by_content::function(call, identity, body).await?,
        Destination::Models(id) => {
            match by_content::list(call, identity, caller.only_function(), id).await? {}
        }
        Destination::Mint => return Err(Fault::Internal.into()),
    };
    progress.log.function = Some(function);
    let is_by_content = matches!(
        destination,
        Destination::Content | Destination::OnlyOpenai(_)
    );
    let version = call.version(caller)?;
    let admit = |catalog: &Catalog| {
        admit::admit_to_sessions(
            catalog,
            caller,
            function,
            version,
            is_by_content,
            &call.head,
        )
    };
    let terms = cx.in_catalog(admit).await?;
    Ok(Selection {
        holder,
        ..Selection::new(terms, is_by_content)
    })
}

/// The terms for a session on a version that the call's own terms lack.
pub(super) async fn for_version<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    known: &CallSettings,
    is_openai_only: bool,
    version: VersionId,
) -> Result<CallSettings, Stop> {
    let function = known.function.id;
    let admit = |catalog: &Catalog| {
        admit::admit_to_sessions(
            catalog,
            caller,
            function,
            Some(version),
            is_openai_only,
            &call.head,
        )
    };
    let terms = call.cx.in_catalog(admit).await?;
    check_target(call, caller, &terms).await?;
    Ok(terms)
}

/// Applies the rules that depend on the request's host and path, and so can't be cached with its credential.
async fn check_target<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    terms: &CallSettings,
) -> Result<(), CallError> {
    let deny = |reason| {
        Err(CallError::because(
            Fault::NotAuthorized,
            Reason::Logged(reason),
        ))
    };
    let domain = call.cx.function_domain.as_deref();
    let other =
        domain.and_then(|domain| host::other_function(call.parts, domain, terms.function.id));
    if let Some(other) = other
        && (browser::is_browser(call.parts) || !Box::pin(may_call(call, other)).await?)
    {
        return deny("the request's host belongs to another function");
    }
    if caller.is_stranger() && terms.interfaces.any_openai() && call.route.may_list_models() {
        return deny("callers without a credential get no list of models");
    }
    if terms.interfaces.any_openai() && allow::on_openai(call, caller, terms.function.tenant)? {
        call.registration.set_needs_manage();
    }
    Ok(())
}

/// Whether the request's credential may call this function. Trusts and the authority decide that for each function.
async fn may_call<J: SessionService>(
    call: &Call<'_, J>,
    function: FunctionId,
) -> Result<bool, Fault> {
    let head = Head {
        function: Ok(function),
        version: Ok(None),
        cookies: Vec::new(),
        ..call.head
    };
    let admitted = match identify(call, &head).await {
        Ok(Identity { caller, .. }) => {
            let admit =
                |catalog: &Catalog| admit::admit(catalog, &caller, function, None, false, &head);
            call.cx.in_catalog(admit).await.map(drop)
        }
        Err(rejected) => Err(rejected.fault),
    };
    match admitted {
        Err(fault @ (Fault::DirectoryUnavailable | Fault::Unchecked)) => Err(fault),
        admitted => Ok(admitted.is_ok()),
    }
}
