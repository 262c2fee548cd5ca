//! Warns if a command that withdraws access has nothing to change. Such commands succeed, so a typo would otherwise silently
//! leave the access open.
//!
//! Each function reads the state before its command runs. It returns no note if that fails: the command reports the error.

use super::client::Client;
use super::pages;
use super::table::printable;
use pontoon_net::clock;
use pontoon_proto::admin as pb;

/// Maximum number of items that a note lists.
const LISTED_MAX: usize = 20;

/// Builds the note: why nothing was changed, and a list of the existing records.
fn note(why: &str, heading: &str, existing: impl Iterator<Item = String>) -> Option<String> {
    let existing: Vec<String> = existing.collect();
    let mut text = format!("nothing was changed: {}. {heading}:", printable(why));
    for item in existing.iter().take(LISTED_MAX) {
        text += &format!("\n  {}", printable(item));
    }
    match existing.len() {
        0 => text += " none",
        1..=LISTED_MAX => {}
        all => text += &format!("\n  and {} more", all - LISTED_MAX),
    }
    Some(text)
}

fn is_named(id: &str, name: &str, given: &str) -> bool {
    name == given || id.eq_ignore_ascii_case(given)
}

async fn tenants(client: &mut Client) -> Option<Vec<pb::Tenant>> {
    Some(
        pages::tenants(client, pb::ListTenantsRequest::default())
            .await
            .ok()?
            .into_inner(),
    )
}

/// Whether a request names this trust.
fn is_meant(trust: &pb::Trust, request: &pb::SetTrustRequest) -> bool {
    (&trust.issuer, &trust.audience, &trust.account)
        == (&request.issuer, &request.audience, &request.account)
}

pub(super) async fn distrust(client: &mut Client, request: &pb::SetTrustRequest) -> Option<String> {
    let mut trusts = pages::trusts(client, pb::ListTrustsRequest::default())
        .await
        .ok()?
        .into_inner();
    if trusts.iter().any(|trust| is_meant(trust, request)) {
        return None;
    }
    trusts.retain(|trust| is_named(&trust.tenant_id, &trust.tenant_name, &request.tenant));
    let shown = trusts.iter().map(|trust| match trust.account.as_str() {
        "" => format!("issuer {} with audience {}", trust.issuer, trust.audience),
        account => format!("account {account}"),
    });
    note("the tenant has no such trust", "Its trusts", shown)
}

pub(super) async fn unshare(client: &mut Client, request: &pb::SetShareRequest) -> Option<String> {
    let functions = pages::functions(client, pb::ListFunctionsRequest::default())
        .await
        .ok()?
        .into_inner();
    let function = functions
        .iter()
        .find(|function| function.id.eq_ignore_ascii_case(&request.function_id))?;
    let mut guests = tenants(client).await?;
    guests.retain(|tenant| function.shared_with.contains(&tenant.id));
    if guests
        .iter()
        .any(|guest| is_named(&guest.id, &guest.name, &request.tenant))
    {
        return None;
    }
    let why = format!(
        "function {} is not shared with {}",
        function.qualified_name, request.tenant
    );
    note(
        &why,
        "It is shared with",
        guests.into_iter().map(|guest| guest.name),
    )
}

pub(super) async fn suspend(client: &mut Client, given: &str) -> Option<String> {
    let tenants = tenants(client).await?;
    let tenant = tenants
        .iter()
        .find(|tenant| tenant.suspended && is_named(&tenant.id, &tenant.name, given))?;
    let active = tenants
        .iter()
        .filter(|tenant| !tenant.suspended)
        .map(|tenant| tenant.name.clone());
    note(
        &format!("tenant {} was already suspended", tenant.name),
        "Tenants that are not suspended",
        active,
    )
}

pub(super) async fn revoke(client: &mut Client, id: &str, keep_calls: bool) -> Option<String> {
    // One key is cheaper to read than all of them.
    let dry_run = pb::RevokeKeyRequest {
        id: id.to_owned(),
        dry_run: true,
        ..Default::default()
    };
    let key = client.revoke_key(dry_run).await.ok()?.into_inner();
    if !key.revoked || key.keeps_calls && !keep_calls {
        return None;
    }
    let keys = pages::keys(client, pb::ListKeysRequest::default())
        .await
        .map(|reply| reply.into_inner());
    let now = clock::unix_seconds();
    let valid = keys.ok()?.into_iter().filter(|other| {
        let is_valid = !other.revoked && (other.expires_unix == 0 || other.expires_unix > now);
        is_valid && (&other.kind, &other.tenant_id) == (&key.kind, &key.tenant_id)
    });
    let shown = valid.map(|key| format!("{} {}", key.id, key.subject).trim_end().to_owned());
    note(
        &format!("key {id} was already revoked"),
        "Valid keys of the same kind and tenant",
        shown,
    )
}

pub(super) async fn deactivate(client: &mut Client, id: &str) -> Option<String> {
    let versions = pages::versions(client, pb::ListVersionsRequest::default())
        .await
        .ok()?
        .into_inner();
    let version = versions
        .iter()
        .find(|version| version.state == "inactive" && version.id.eq_ignore_ascii_case(id))?;
    let active = versions
        .iter()
        .filter(|other| other.state == "active" && other.function_id == version.function_id);
    note(
        &format!("version {id} was already inactive"),
        "Active versions of its function",
        active.map(|version| version.id.clone()),
    )
}

pub(super) async fn remove_node(client: &mut Client, given: &str) -> Option<String> {
    let mut nodes = client
        .list_nodes(pb::ListNodesRequest {})
        .await
        .ok()?
        .into_inner()
        .nodes;
    nodes.retain(|node| node.standing != "removed");
    if nodes
        .iter()
        .any(|node| is_named(&node.id.to_string(), &node.name, given))
    {
        return None;
    }
    let why = format!("node {given} was already removed");
    note(&why, "The nodes", nodes.into_iter().map(|node| node.name))
}
