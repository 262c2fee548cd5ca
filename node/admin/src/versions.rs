//! Admin requests that create, copy and change versions. [`super::patch`] decides what they mean.

use super::Context;
use super::access::Caller;
use super::limits::limit_change;
use super::lookup::function_named;
use super::patch::{self, Base, Patch};
use super::read::parse_or_none;
use super::region_policy::Regions;
use super::write::{Written, unknown};
use pontoon_net::random;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_raft::catalog::command::{Command, Version, VersionState};
use pontoon_raft::catalog::{Catalog, Claim};
use pontoon_raft::record::{Field as _, Record as _};
use pontoon_schema::version_settings::SETTINGS;
use std::sync::Arc;
use tonic::{Response, Status};

type VersionReply = Result<Response<pb::Version>, Status>;

impl Context {
    pub(super) async fn create_version(
        &self,
        caller: Caller,
        request: pb::CreateVersionRequest,
    ) -> VersionReply {
        let id = parse_or_none("id", &request.id)?
            .unwrap_or_else(|| VersionId::from_random(random::bytes()));
        let catalog = self.current_catalog().await?;
        let function = self.function_id("function_id", &request.function_id)?;
        let patch = Patch {
            policy: request.policy.unwrap_or_default(),
            name: given(request.name),
            ..Patch::default()
        };
        let known = catalog.version(id);
        let source = match &*request.from {
            "" if known.is_some() => known,
            "" if request.from_newest => newest(&catalog, function)?,
            "" => None,
            text => Some(self.version_of(&catalog, function, text)?),
        };
        if let (Some(known), Some(source)) = (known, source) {
            let base = Version {
                state: known.state,
                order: known.order,
                name: known.name.clone(),
                ..Version::clone(source)
            };
            let changes = patch::resolve(&catalog, &patch, base, Base::Record)?.changes_from(known);
            return match changes
                .first()
                .map(|field| field.name())
                .or((known.function != function).then_some("function"))
            {
                Some(name) => Err(Status::already_exists(format!(
                    "the id is taken by version {id}, which differs in {name}"
                ))),
                None => self.version_written(Written::default(), id),
            };
        }
        let new = Version::new(id, function, caller.actor.clone());
        let mut version = match source {
            None => patch::resolve(&catalog, &patch, new, Base::Defaults)?,
            Some(source) => {
                let copy = Version {
                    id,
                    state: new.state,
                    actor: new.actor,
                    name: None,
                    ..Version::clone(source)
                };
                patch::resolve(&catalog, &patch, copy, Base::Record).map_err(|error| {
                    Status::invalid_argument(format!("{error}; this is a copy of version {}, and --from none starts from the defaults", label(source)))
                })?
            }
        };
        version.order = catalog.next_order(function);
        let written = self
            .write(&caller, version.clone().into(), &id.to_string())
            .await?;
        Ok(written.with(pb::Version {
            copied_from: source.map(label).unwrap_or_default(),
            ..self.show_version(&self.catalog(), &version)
        }))
    }

    /// The version of this function that a text names.
    fn version_of<'a>(
        &self,
        catalog: &'a Catalog,
        function: FunctionId,
        text: &str,
    ) -> Result<&'a Arc<Version>, Status> {
        let id = catalog
            .version_named(function, text)
            .or_else(|| self.version_named("from", text).ok());
        let found = id
            .and_then(|id| catalog.version(id))
            .filter(|version| version.function == function);
        found.ok_or_else(|| {
            let known = labels(catalog.versions_of(function));
            Status::not_found(format!(
                "there is no version {text:?} of this function; versions: {known}"
            ))
        })
    }

    /// Changes settings of the version that `target` names, atomically.
    async fn change_version(
        &self,
        caller: Caller,
        target: &str,
        dry_run: bool,
        edit: impl FnOnce(&mut Patch),
    ) -> VersionReply {
        let mut patch = Patch::default();
        edit(&mut patch);
        // An outdated replica could hide that a setting differs.
        let catalog = if dry_run {
            self.catalog()
        } else {
            self.current_catalog().await?
        };
        let id = self.version_named("id", target)?;
        let known = catalog
            .version(id)
            .ok_or_else(|| unknown("version", target))?;
        let version = patch::resolve(&catalog, &patch, Version::clone(known), Base::Record)?;
        if let Some(key) = patch::immutable_difference(&version, known) {
            return Err(Status::invalid_argument(format!(
                "{key} can't be changed: create a new version"
            )));
        }
        let command = Command::ChangeVersion {
            id,
            fields: version.changes_from(known),
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, target, dry_run);
        self.version_written(written.await?, id)
    }

    pub(super) async fn update_version(
        &self,
        caller: Caller,
        request: pb::UpdateVersionRequest,
    ) -> VersionReply {
        let pb::UpdateVersionRequest {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            queue_ms,
            protect_ms,
            grace_ms,
            per_user,
            retry,
            eject,
            placement,
            ..
        } = request;
        if slots == Some(0) {
            return Err(Status::invalid_argument("slots must be at least 1"));
        }
        let slots = slots.unwrap_or(0);
        let mut policy = pb::VersionPolicy {
            slots,
            window_ms,
            window_max_ms,
            idle_ms,
            wait_ms,
            queue_ms,
            protect_ms,
            grace_ms,
            per_user,
            retry,
            eject,
            placement,
            ..Default::default()
        };
        if let Some(patch) = &request.policy {
            policy.shared_names = patch.shared_names;
            for setting in SETTINGS {
                (setting.get)(patch)
                    .inspect(|value| (setting.set)(&mut policy, Some(value.clone())));
            }
        }
        let has_regions = !request.spill.is_empty() || !request.regions.is_empty();
        let whole = Patch {
            policy,
            state: given(request.state).map(|name| state(&name)).transpose()?,
            name: given(request.name),
            limit: request.limit.map(limit_change).transpose()?,
            regions: has_regions
                .then(|| regions(&request.spill, &request.regions))
                .transpose()?,
        };
        self.change_version(caller, &request.id, request.dry_run, |patch| *patch = whole)
            .await
    }

    pub(super) async fn forget_model(
        &self,
        caller: Caller,
        request: pb::ForgetModelRequest,
    ) -> Result<Response<pb::Version>, Status> {
        let catalog = self.catalog();
        let claim = |version: VersionId| {
            let claim = catalog.models(version)?.claim(&request.model);
            claim.filter(|claim| *claim != Claim::Possible)
        };
        let (kind, mut versions) = match self.version_named("id", &request.id) {
            Ok(id) if catalog.function(FunctionId(id.0)).is_none() => {
                let is_wanted = claim(id).is_some() || catalog.models(id).is_none();
                ("version", Vec::from_iter(is_wanted.then_some(id)))
            }
            version => {
                let Some(function) = function_named(&catalog, &request.id)? else {
                    return Err(version
                        .err()
                        .unwrap_or_else(|| Status::not_found("the function was deleted")));
                };
                let all = catalog.versions_of(function).map(|version| version.id);
                ("function", all.filter(|id| claim(*id).is_some()).collect())
            }
        };
        // A version that still lists the model rejects the request, so it comes before any change.
        versions.sort_by_key(|id| claim(*id));
        let mut reply = Err(Status::not_found(format!(
            "the {kind} has no model {:?}: see remembered_models in `pontoon version list -o json`",
            request.model
        )));
        for version in versions {
            let command = Command::ForgetModel {
                version,
                model: request.model.clone(),
                actor: caller.actor.clone(),
            };
            let written = self.write_or_check(&caller, command, &request.id, request.dry_run);
            reply = Ok(self.version_written(written.await?, version)?);
        }
        reply
    }

    pub(super) async fn rename_version(
        &self,
        caller: Caller,
        request: pb::RenameRequest,
    ) -> VersionReply {
        let edit = |patch: &mut Patch| patch.name = Some(request.name);
        self.change_version(caller, &request.id, request.dry_run, edit)
            .await
    }

    pub(super) async fn set_version_protect(
        &self,
        caller: Caller,
        request: pb::SetVersionProtectRequest,
    ) -> VersionReply {
        let edit = |patch: &mut Patch| patch.policy.protect_ms = Some(request.protect_ms);
        self.change_version(caller, &request.id, request.dry_run, edit)
            .await
    }

    pub(super) async fn set_version_grace(
        &self,
        caller: Caller,
        request: pb::SetVersionGraceRequest,
    ) -> VersionReply {
        let edit = |patch: &mut Patch| patch.policy.grace_ms = Some(request.grace_ms);
        self.change_version(caller, &request.id, request.dry_run, edit)
            .await
    }

    pub(super) async fn set_version_state(
        &self,
        caller: Caller,
        request: pb::SetVersionStateRequest,
    ) -> VersionReply {
        let state = state(&request.state)?;
        let edit = |patch: &mut Patch| patch.state = Some(state);
        self.change_version(caller, &request.id, request.dry_run, edit)
            .await
    }

    pub(super) async fn set_version_limit(
        &self,
        caller: Caller,
        request: pb::SetVersionLimitRequest,
    ) -> VersionReply {
        let limit = limit_change(request.change.unwrap_or_default())?;
        let edit = |patch: &mut Patch| patch.limit = Some(limit);
        self.change_version(caller, &request.id, request.dry_run, edit)
            .await
    }

    pub(super) async fn set_version_regions(
        &self,
        caller: Caller,
        request: pb::SetVersionRegionsRequest,
    ) -> VersionReply {
        let regions = regions(&request.spill, &request.regions)?;
        let edit = |patch: &mut Patch| patch.regions = Some(regions);
        self.change_version(caller, &request.id, request.dry_run, edit)
            .await
    }
}

fn given(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn label(version: &Arc<Version>) -> String {
    version
        .name
        .as_deref()
        .map_or_else(|| version.id.to_string(), str::to_owned)
}

/// The first names or ids of these versions, for an error.
fn labels<'a>(versions: impl Iterator<Item = &'a Arc<Version>>) -> String {
    Vec::from_iter(versions.take(20).map(label)).join(", ")
}

/// A function's newest version that gets calls, or else its newest.
fn newest(catalog: &Catalog, function: FunctionId) -> Result<Option<&Arc<Version>>, Status> {
    let rank = |version: &Arc<Version>| {
        let gets_calls = version.state == VersionState::Active
            && catalog.weight(function, version.id) != Some(0);
        (gets_calls, version.order)
    };
    let highest = catalog.versions_of(function).map(rank).max();
    let newest = Vec::from_iter(
        catalog
            .versions_of(function)
            .filter(|version| Some(rank(version)) == highest),
    );
    match newest[..] {
        [] | [_] => Ok(newest.first().copied()),
        _ => Err(Status::invalid_argument(format!(
            "it is not recorded which of the versions {} is the newest: name the one to copy with --from, or add --from none",
            labels(newest.into_iter())
        ))),
    }
}

fn state(name: &str) -> Result<VersionState, Status> {
    match name {
        "active" => Ok(VersionState::Active),
        "inactive" => Ok(VersionState::Inactive),
        _ => Err(Status::invalid_argument(
            "state must be `active` or `inactive`",
        )),
    }
}

/// Reads the fields `spill` and `regions` of a request.
fn regions(spill: &str, names: &[String]) -> Result<Regions, Status> {
    match (spill, names) {
        ("any", []) => Ok(Regions::Any),
        ("home", []) => Ok(Regions::Home),
        ("only", _) => Ok(Regions::Only(names.to_vec())),
        ("any" | "home", _) => Err(Status::invalid_argument(
            "regions need spill `only`: omit them, or set spill to `only`",
        )),
        _ => Err(Status::invalid_argument(
            "spill must be `any`, `home` or `only`",
        )),
    }
}
