//! Finds a tenant or function through the admin API by id or name, and creates it if it does not exist.
//!
//! The id of a new one is derived from its name. The catalog treats a repeated creation with the same id and name as a
//! retry, so concurrent commands get the same record.

use super::client::Client;
use super::exit::{Code, CommandError};
use super::names::has_qualified_name;
use super::names::is_same_id;
use super::nouns::ApiArgs;
use super::pages;
use super::reply::into_reply;
use pontoon_net::text::shell_word;
use pontoon_proto::admin as pb;
use pontoon_schema::derived_id;
use tonic::{Response, Status};

/// How many ids are tried. An id is taken if a record that had the name was renamed.
const ATTEMPTS_MAX: u32 = 100;

pub(super) async fn tenant(
    api: &ApiArgs,
    client: &mut Client,
    name: &str,
) -> Result<pb::Tenant, CommandError> {
    for attempt in 0..ATTEMPTS_MAX {
        let all = into_reply(
            api,
            pages::tenants(client, pb::ListTenantsRequest::default()).await,
        )?;
        let by_id = all.iter().find(|tenant| is_same_id(&tenant.id, name));
        if let Some(tenant) = by_id.or_else(|| all.iter().find(|tenant| tenant.name == name)) {
            return Ok(tenant.clone());
        }
        let request = pb::CreateTenantRequest {
            name: name.to_owned(),
            id: derived_id(&["tenant", name, &attempt.to_string()]).to_string(),
        };
        if let Some(tenant) = unless_taken(api, client.create_tenant(request).await)? {
            return Ok(tenant);
        }
    }
    Err(no_free_id("tenant"))
}

pub(super) async fn function(
    api: &ApiArgs,
    client: &mut Client,
    tenant_id: &str,
    name: &str,
) -> Result<pb::Function, CommandError> {
    for attempt in 0..ATTEMPTS_MAX {
        let mut named = functions_named(api, client, tenant_id, name).await?;
        if named.len() > 1 {
            let ids: Vec<&str> = named.iter().map(|function| function.id.as_str()).collect();
            let text = format!(
                "several functions have the name {name:?}; rename or delete all but one: {}",
                ids.join(", ")
            );
            return Err(CommandError::new(Code::Usage, text));
        }
        if let Some(function) = named.pop() {
            return Ok(function);
        }
        if name.contains('/') {
            let all = into_reply(
                api,
                pages::functions(client, pb::ListFunctionsRequest::default()).await,
            )?;
            // A new function of this name would take over the commands that mean that one.
            if let Some(other) = all.iter().find(|one| has_qualified_name(one, name)) {
                if other.tenant_id.eq_ignore_ascii_case(tenant_id) {
                    return Ok(other.clone());
                }
                let text = format!(
                    "{name:?} is a function of another tenant: add --tenant {}",
                    shell_word(&other.tenant)
                );
                return Err(CommandError::new(Code::Usage, text));
            }
        }
        let request = pb::CreateFunctionRequest {
            tenant_id: tenant_id.to_owned(),
            name: name.to_owned(),
            id: derived_id(&[
                "function",
                &tenant_id.to_ascii_lowercase(),
                name,
                &attempt.to_string(),
            ])
            .to_string(),
        };
        if let Some(function) = unless_taken(api, client.create_function(request).await)? {
            return Ok(function);
        }
    }
    Err(no_free_id("function"))
}

/// The tenant's own functions with this name or id.
pub(super) async fn functions_named(
    api: &ApiArgs,
    client: &mut Client,
    tenant_id: &str,
    name: &str,
) -> Result<Vec<pb::Function>, CommandError> {
    let request = pb::ListFunctionsRequest {
        tenant_id: tenant_id.to_owned(),
        ..Default::default()
    };
    let mut functions = into_reply(api, pages::functions(client, request).await)?;
    functions.retain(|function| {
        (function.name == name || is_same_id(&function.id, name))
            && function.tenant_id.eq_ignore_ascii_case(tenant_id)
    });
    Ok(functions)
}

/// The created record, or `None` if its id or name is taken.
fn unless_taken<R>(
    api: &ApiArgs,
    response: Result<Response<R>, Status>,
) -> Result<Option<R>, CommandError> {
    match response {
        Err(status) if status.code() == tonic::Code::AlreadyExists => Ok(None),
        response => into_reply(api, response).map(Some),
    }
}

fn no_free_id(what: &str) -> CommandError {
    let text = format!(
        "{ATTEMPTS_MAX} ids for this name are already in use: create the {what} with `pontoon {what} create`, without --if-not-exists"
    );
    CommandError::new(Code::Other, text)
}
