//! `pontoon version set` and `forget-model`, which change an existing version.

use super::client;
use super::nouns::{ApiArgs, SetVersion, VersionState};
use super::reply::{CommandResult, into_reply, note, note_dry_run};
use super::table::show;
use super::version_flags::{columns, value_name};
use super::{limits, routes, unchanged};
use pontoon_proto::admin as pb;

/// `pontoon version set`.
pub(super) async fn set(options: SetVersion) -> CommandResult {
    let SetVersion {
        id,
        mutable,
        name,
        state,
        regions,
        limit,
        dry_run,
        api,
    } = options;
    let (spill, regions) = match &regions[..] {
        [] => (String::new(), Vec::new()),
        [word] if word == "any" || word == "home" => (word.clone(), Vec::new()),
        _ => ("only".to_owned(), regions),
    };
    let request = pb::UpdateVersionRequest {
        id,
        name: name.unwrap_or_default(),
        state: value_name(state),
        limit: limits::change(limit),
        spill,
        regions,
        dry_run,
        policy: Some(mutable.0),
        ..Default::default()
    };
    let mut client = client::connect_for_patch(&api).await?;
    let unchanged = match state {
        Some(VersionState::Inactive) => unchanged::deactivate(&mut client, &request.id).await,
        _ => None,
    };
    let version = into_reply(&api, client.update_version(request).await)?;
    unchanged.inspect(|text| note(text));
    if state.is_some() {
        routes::note_unweighted(&api, &mut client, &version).await?;
    }
    note_dry_run(dry_run, "change this version");
    Ok(show(api.output, &version, &columns()))
}

/// `pontoon version forget-model`.
pub(super) async fn forget_model(request: pb::ForgetModelRequest, api: ApiArgs) -> CommandResult {
    let dry_run = request.dry_run;
    let mut client = client::connect_for_write(&api).await?;
    let version = into_reply(&api, client.forget_model(request).await)?;
    note_dry_run(dry_run, "forget this model");
    Ok(show(api.output, &version, &columns()))
}
