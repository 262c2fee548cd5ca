//! Commands that suspend, rename or delete tenants, functions and versions.

use super::nouns::{ApiArgs, Named, Rename};
use super::reply::{CommandResult, FUNCTION, TENANT, into_reply, note, note_dry_run};
use super::table::show;
use super::version_flags::columns;
use super::{client, names, unchanged};
use pontoon_proto::admin as pb;

pub(super) async fn suspend(of: Named, suspended: bool) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = pb::SetTenantSuspendedRequest {
        tenant: of.name,
        suspended,
        dry_run: of.dry_run,
    };
    let unchanged = if suspended {
        unchanged::suspend(&mut client, &request.tenant).await
    } else {
        None
    };
    let tenant = into_reply(&of.api, client.set_tenant_suspended(request).await)?;
    unchanged.inspect(|text| note(text));
    let verb = if suspended { "suspend" } else { "resume" };
    note_dry_run(of.dry_run, &format!("{verb} this tenant"));
    Ok(show(of.api.output, &tenant, TENANT))
}

pub(super) async fn rename_tenant(of: Rename) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = pb::RenameRequest {
        id: of.name,
        name: of.to,
        dry_run: of.dry_run,
    };
    let tenant = into_reply(&of.api, client.rename_tenant(request).await)?;
    note_dry_run(of.dry_run, "rename this tenant");
    Ok(show(of.api.output, &tenant, TENANT))
}

pub(super) async fn rename_function(of: Rename) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = pb::RenameRequest {
        id: names::function(&of.api, &mut client, of.name).await?,
        name: of.to,
        dry_run: of.dry_run,
    };
    let function = into_reply(&of.api, client.rename_function(request).await)?;
    note_dry_run(of.dry_run, "rename this function");
    Ok(show(of.api.output, &function, FUNCTION))
}

pub(super) async fn delete_tenant(of: Named) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = pb::DeleteRequest {
        id: of.name,
        dry_run: of.dry_run,
    };
    let tenant = into_reply(&of.api, client.delete_tenant(request).await)?;
    note_dry_run(of.dry_run, "delete this tenant");
    Ok(show(of.api.output, &tenant, TENANT))
}

pub(super) async fn delete_function(of: Named) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = pb::DeleteRequest {
        id: names::function(&of.api, &mut client, of.name).await?,
        dry_run: of.dry_run,
    };
    let function = into_reply(&of.api, client.delete_function(request).await)?;
    note_dry_run(of.dry_run, "delete this function");
    Ok(show(of.api.output, &function, FUNCTION))
}

pub(super) async fn delete_version(id: String, dry_run: bool, api: ApiArgs) -> CommandResult {
    let mut client = client::connect_for_write(&api).await?;
    let request = pb::DeleteRequest { id, dry_run };
    let version = into_reply(&api, client.delete_version(request).await)?;
    note_dry_run(dry_run, "delete this version");
    Ok(show(api.output, &version, &columns()))
}
