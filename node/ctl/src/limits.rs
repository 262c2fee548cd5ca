//! Commands that show and set the limits of tenants.

use super::client;
use super::nouns::{ApiArgs, LimitArgs};
use super::pages;
use super::reply::{CommandResult, TENANT, into_reply, not_found, note_dry_run};
use super::table::show;
use pontoon_proto::admin as pb;

/// Changes the limits of a tenant, or shows them if no flag is given.
pub(super) async fn tenant(
    name: String,
    limit: LimitArgs,
    dry_run: bool,
    api: ApiArgs,
) -> CommandResult {
    let Some(change) = change(limit) else {
        let mut client = client::connect(&api).await?;
        let reply = into_reply(
            &api,
            pages::tenants(&mut client, pb::ListTenantsRequest::default()).await,
        )?;
        let mut all = reply.iter();
        let found = all.find(|one| one.name == name || one.id == name);
        let names = reply.iter().map(|one| one.name.as_str());
        let found = found.ok_or_else(|| not_found("tenant", &name, names))?;
        return Ok(show(api.output, found, TENANT));
    };
    let mut client = client::connect_for_write(&api).await?;
    let request = pb::SetTenantLimitRequest {
        tenant: name,
        change: Some(change),
        dry_run,
    };
    let tenant = into_reply(&api, client.set_tenant_limit(request).await)?;
    note_dry_run(dry_run, "change the limits of this tenant");
    Ok(show(api.output, &tenant, TENANT))
}

/// The change that the flags ask for; `None` without flags.
pub(super) fn change(limit: LimitArgs) -> Option<pb::LimitChange> {
    let change = pb::LimitChange {
        sessions_max: limit.sessions,
        rate: limit.rate,
        burst: limit.burst,
    };
    (change != pb::LimitChange::default()).then_some(change)
}
