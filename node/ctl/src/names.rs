//! Resolves the names of tenants and functions to the ids that the admin API needs.

use super::client::Client;
use super::exit::{Code, CommandError};
use super::file_io;
use super::nouns::ApiArgs;
use super::pages;
use super::reply::{into_reply, not_found};
use super::table::printable;
use pontoon_net::worker_token::WorkerToken;
use pontoon_proto::admin as pb;
use pontoon_proto::key;
use std::collections::BTreeSet;
use std::path::Path;
use uuid::Uuid;

/// The maximum size of a worker token on standard input, in bytes.
const SECRET_MAX: usize = 1 << 20;

/// The id of a tenant, from its id or name. An empty text stays empty.
pub(super) async fn tenant(
    api: &ApiArgs,
    client: &mut Client,
    text: String,
) -> Result<String, CommandError> {
    if text.is_empty() {
        return Ok(text);
    }
    let all = into_reply(
        api,
        pages::tenants(client, pb::ListTenantsRequest::default()).await,
    )?;
    resolve(
        "tenant",
        &text,
        all.into_iter().map(|one| (one.name, one.id)).collect(),
    )
}

/// The id of a cluster's only tenant.
pub(super) async fn only_tenant(
    api: &ApiArgs,
    client: &mut Client,
) -> Result<String, CommandError> {
    let all = into_reply(
        api,
        pages::tenants(client, pb::ListTenantsRequest::default()).await,
    )?;
    match &all[..] {
        [only] => Ok(only.id.clone()),
        _ => Err(CommandError::new(
            Code::Usage,
            format!(
                "--tenant is missing, and the cluster has {}: see `pontoon tenant list`",
                all.len()
            ),
        )),
    }
}

/// The id of a key, from its id, or from the subject of one that is not revoked.
pub(super) async fn key(
    api: &ApiArgs,
    client: &mut Client,
    text: String,
) -> Result<String, CommandError> {
    // An error would repeat a secret.
    if text.is_empty()
        || text.contains(pontoon_proto::key::PREFIX)
        || Uuid::try_parse(&text).is_ok()
    {
        return Ok(text);
    }
    let mut all = into_reply(
        api,
        pages::keys(client, pb::ListKeysRequest::default()).await,
    )?;
    all.retain(|key| !key.revoked && key.subject == text);
    match &all[..] {
        [] => Err(CommandError::new(
            Code::Usage,
            "no valid key has that id or subject: see `pontoon key list`",
        )),
        [only] => Ok(only.id.clone()),
        _ => {
            let tenants = into_reply(
                api,
                pages::tenants(client, pb::ListTenantsRequest::default()).await,
            )?;
            let describe = |key: &pb::Key| match tenants.iter().find(|one| one.id == key.tenant_id)
            {
                Some(tenant) => format!("{} ({} key of tenant {})", key.id, key.kind, tenant.name),
                None => format!("{} ({} key)", key.id, key.kind),
            };
            let shown = Vec::from_iter(all.iter().map(describe));
            Err(CommandError::new(
                Code::Usage,
                format!(
                    "several keys have that subject; give the id of one: {}",
                    shown.join(", ")
                ),
            ))
        }
    }
}

/// The id of the key to revoke, also from its secret or a worker token. `-` stands for standard input. Only the secret's hash is sent.
pub(super) async fn revoked_key(
    api: &ApiArgs,
    client: &mut Client,
    mut text: String,
) -> Result<String, CommandError> {
    let usage = |text: String| CommandError::new(Code::Usage, text);
    if text == "-" {
        text = file_io::read_text(Path::new("-"), SECRET_MAX, "give only the secret")
            .map_err(|error| usage(format!("cannot read the secret: {error}")))?;
    }
    let mut secret = pontoon_net::text::secret(&text).to_owned();
    if WorkerToken::has_prefix(&secret) {
        secret = WorkerToken::parse(&secret)
            .map_err(|why| usage(format!("the worker token is unusable: {why}")))?
            .key;
    } else if secret.starts_with(key::TOKEN_PREFIX) {
        return Err(usage(
            "a session token can't be revoked by itself: revoke the key that has minted it"
                .to_owned(),
        ));
    } else if !secret.contains(key::PREFIX) {
        return key(api, client, secret).await;
    }
    key::check(&secret).map_err(|_| {
        usage("the secret is incomplete or mistyped: give all of it, and nothing else".to_owned())
    })?;
    let request = pb::RevokeKeyRequest {
        sha256: hex::encode(key::hash(&secret)),
        dry_run: true,
        ..Default::default()
    };
    Ok(into_reply(api, client.revoke_key(request).await)?.id)
}

/// The id of a function, from its id or its name, which must be unambiguous. An empty text stays empty.
pub(super) async fn function(
    api: &ApiArgs,
    client: &mut Client,
    text: String,
) -> Result<String, CommandError> {
    function_of(api, client, "", text).await
}

/// As [`function`], but the functions of the tenant with this id come first.
pub(super) async fn function_of(
    api: &ApiArgs,
    client: &mut Client,
    tenant_id: &str,
    text: String,
) -> Result<String, CommandError> {
    if text.is_empty() {
        return Ok(text);
    }
    let mut all = into_reply(
        api,
        pages::functions(client, pb::ListFunctionsRequest::default()).await,
    )?;
    let is_own = |one: &pb::Function| one.tenant_id == tenant_id;
    if all.iter().any(|one| is_own(one) && one.name == text) {
        all.retain(|one| is_own(one) || is_same_id(&one.id, &text));
    }
    let has_name = all.iter().any(|one| one.name == text);
    let entry = |one: &pb::Function| {
        let name = if has_name && one.name == text || !has_name && has_qualified_name(one, &text) {
            &text
        } else {
            &one.qualified_name
        };
        (name.to_owned(), one.id.clone())
    };
    // The plain name takes precedence.
    all.retain(|one| !has_name || one.name == text || is_same_id(&one.id, &text));
    let names = BTreeSet::from_iter(all.iter().map(|one| one.qualified_name.as_str()));
    if has_name && names.len() > 1 && Uuid::try_parse(&text).is_err() {
        let text = format!(
            "several functions have the name {text:?}; give one of these: {}",
            printable(&Vec::from_iter(names).join(", "))
        );
        return Err(CommandError::new(Code::Usage, text));
    }
    resolve("function", &text, all.iter().map(entry).collect())
}

/// Whether a text is a function's `TENANT/NAME`.
pub(super) fn has_qualified_name(function: &pb::Function, text: &str) -> bool {
    text == format!("{}/{}", function.tenant, function.name)
}

/// Whether a text is this id, in any form of a UUID.
pub(super) fn is_same_id(id: &str, text: &str) -> bool {
    Uuid::try_parse(text).is_ok_and(|text| Uuid::try_parse(id) == Ok(text))
}

/// Resolves an id or an unambiguous name. An unknown UUID is passed through, so that the node reports it.
fn resolve(what: &str, name: &str, all: Vec<(String, String)>) -> Result<String, CommandError> {
    if let Some((_, id)) = all.iter().find(|(_, id)| is_same_id(id, name)) {
        return Ok(id.clone());
    }
    let with_name = all.iter().filter(|(other, _)| other == name);
    let ids: Vec<&str> = with_name.map(|(_, id)| id.as_str()).collect();
    match ids[..] {
        [only] => Ok(only.to_owned()),
        [] if Uuid::try_parse(name).is_ok() => Ok(name.to_owned()),
        [] => Err(not_found(
            what,
            name,
            all.iter().map(|(name, _)| name.as_str()),
        )),
        _ => Err(CommandError::new(
            Code::Usage,
            format!(
                "several {what}s have the name {name:?}; give the id of one: {}",
                ids.join(", ")
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unambiguous_name_resolves() {
        let all = || {
            [("a", "1"), ("b", "2"), ("b", "3")].map(|(name, id)| (name.to_owned(), id.to_owned()))
        };
        let find = |name| resolve("function", name, all().into());
        assert_eq!(find("a").unwrap(), "1");
        assert!(
            find("b")
                .unwrap_err()
                .text
                .ends_with("give the id of one: 2, 3")
        );
        assert!(
            find("c")
                .unwrap_err()
                .text
                .contains("there is no function \"c\"")
        );
    }
}
