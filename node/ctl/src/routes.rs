//! Commands that change routing: the weights of a function's versions, its aliases and its shares.

use super::client::Client;
use super::exit::CommandError;
use super::nouns::{ApiArgs, Share};
use super::pages;
use super::reply::{CommandResult, FUNCTION, into_reply, note, note_dry_run};
use super::table::show;
use super::{client, names, unchanged};
use pontoon_proto::admin as pb;

/// Replaces the weights of a function's versions; an empty list removes them.
pub(super) async fn weigh(
    id: String,
    weights: Vec<(String, u32)>,
    dry_run: bool,
    api: ApiArgs,
) -> CommandResult {
    let mut client = client::connect_for_write(&api).await?;
    let weights = weights.into_iter();
    let request = pb::SetWeightsRequest {
        function_id: names::function(&api, &mut client, id).await?,
        weights: weights
            .map(|(version_id, weight)| pb::Weight { version_id, weight })
            .collect(),
        dry_run,
    };
    let function = into_reply(&api, client.set_weights(request).await)?;
    note_dry_run(dry_run, "change the weights of this function");
    Ok(show(api.output, &function, FUNCTION))
}

/// Warns if a deactivated version was the last active one with a weight.
pub(super) async fn note_unweighted(
    api: &ApiArgs,
    client: &mut Client,
    version: &pb::Version,
) -> Result<(), CommandError> {
    if version.state != "inactive" || version.weight.unwrap_or_default() == 0 {
        return Ok(());
    }
    let request = pb::ListVersionsRequest {
        function_id: version.function_id.clone(),
        ..Default::default()
    };
    let versions = into_reply(api, pages::versions(client, request).await)?;
    let takes_calls = |one: &pb::Version| one.state == "active" && one.weight > Some(0);
    if !versions.iter().any(takes_calls) {
        note(&format!(
            "no active version of this function has a weight now, so calls that name no version \
             fail with `function not found`: see `pontoon function weigh {}`",
            version.function_id
        ));
    }
    Ok(())
}

/// Shares a function with another tenant, or stops sharing it.
pub(super) async fn share(of: Share, shared: bool) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = pb::SetShareRequest {
        function_id: names::function(&of.api, &mut client, of.id).await?,
        tenant: of.tenant,
        shared,
        dry_run: of.dry_run,
    };
    let unchanged = if shared {
        None
    } else {
        unchanged::unshare(&mut client, &request).await
    };
    let function = into_reply(&of.api, client.set_share(request).await)?;
    unchanged.inspect(|text| note(text));
    let verb = if shared { "share" } else { "unshare" };
    note_dry_run(of.dry_run, &format!("{verb} this function"));
    Ok(show(of.api.output, &function, FUNCTION))
}

/// Adds or removes an alias of a function.
pub(super) async fn alias(
    id: String,
    alias: String,
    present: bool,
    dry_run: bool,
    api: ApiArgs,
) -> CommandResult {
    let mut client = client::connect_for_write(&api).await?;
    let request = pb::SetAliasRequest {
        function_id: names::function(&api, &mut client, id).await?,
        alias,
        present,
        dry_run,
    };
    let function = into_reply(&api, client.set_alias(request).await)?;
    note_dry_run(dry_run, "change the aliases of this function");
    Ok(show(api.output, &function, FUNCTION))
}
