//! Commands that show and set the limits of tenants.

use super::catalog::UserLimitArgs;
use super::client;
use super::exit::{Code, CommandError};
use super::nouns::{ApiArgs, LimitArgs, Output};
use super::pages;
use super::reply::{CommandResult, TENANT, into_reply, not_found, note_dry_run};
use super::table::{list, show};
use super::values::UserLimitValue;
use pontoon_proto::admin as pb;
use pontoon_schema::user_limits::Per;
use serde_json::json;

/// Changes the limits of a tenant, or shows them if no flag is given.
pub(super) async fn tenant(
    name: String,
    limit: LimitArgs,
    users: UserLimitArgs,
    dry_run: bool,
    api: ApiArgs,
) -> CommandResult {
    let change = change(limit);
    let user_change = user_change(users)?;
    if change.is_none() && user_change.is_none() {
        let mut client = client::connect(&api).await?;
        let reply = into_reply(
            &api,
            pages::tenants(&mut client, pb::ListTenantsRequest::default()).await,
        )?;
        let mut all = reply.iter();
        let found = all.find(|one| one.name == name || one.id == name);
        let names = reply.iter().map(|one| one.name.as_str());
        let found = found.ok_or_else(|| not_found("tenant", &name, names))?;
        return Ok(describe(api.output, found));
    }
    let mut client = client::connect_for_write(&api).await?;
    let request = pb::SetTenantLimitRequest {
        tenant: name,
        change,
        user_change,
        dry_run,
    };
    let tenant = into_reply(&api, client.set_tenant_limit(request).await)?;
    note_dry_run(dry_run, "change the limits of this tenant");
    Ok(describe(api.output, &tenant))
}

/// The tenant, and a table of its users' limits.
fn describe(output: Output, tenant: &pb::Tenant) -> String {
    let text = show(output, tenant, TENANT);
    if output == Output::Json || tenant.user_limits.is_empty() {
        return text;
    }
    let rows = tenant.user_limits.iter().map(|one| {
        let (subject, unset) = match one.subject.as_str() {
            "" => ("(each user)", "none"),
            subject => (subject, "inherit"),
        };
        let cell = |limit: Option<u64>, per: Per| {
            limit.map_or_else(|| unset.to_owned(), |limit| per.show(limit))
        };
        let rate = cell(one.rate_per_minute, Per::Minute);
        let tokens = cell(one.tokens_per_day, Per::Day);
        json!({"subject": subject, "user_rate": rate, "user_tokens": tokens})
    });
    format!(
        "{text}\n{}",
        list(
            output,
            &Vec::from_iter(rows),
            &["subject", "user_rate", "user_tokens"]
        )
    )
}

fn user_change(users: UserLimitArgs) -> Result<Option<pb::UserLimitChange>, CommandError> {
    let values = [users.user_rate, users.user_tokens];
    let [inherit_rate, inherit_tokens] =
        values.map(|value| value == Some(UserLimitValue::Inherited));
    if (inherit_rate || inherit_tokens) && users.subject.is_none() {
        return Err(CommandError::new(
            Code::Usage,
            "`inherit` removes one user's override: add --subject, or give `none` to remove the limit of all",
        ));
    }
    let [rate_per_minute, tokens_per_day] = values.map(|value| match value {
        Some(UserLimitValue::Own(limit)) => Some(limit),
        _ => None,
    });
    Ok((values != [None; 2]).then(|| pb::UserLimitChange {
        subject: users.subject.unwrap_or_default(),
        rate_per_minute,
        tokens_per_day,
        inherit_rate,
        inherit_tokens,
    }))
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
