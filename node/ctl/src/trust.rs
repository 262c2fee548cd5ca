//! Commands that manage trusts: the token issuers and external accounts that may authenticate callers for a tenant.

use super::client::Client;
use super::exit::{Code, CommandError};
use super::nouns::{ApiArgs, NewTrust, Trust};
use super::pages;
use super::reply::{CommandResult, into_reply, note, note_dry_run};
use super::table::{list_short, printable, show};
use super::version_flags::Switch;
use super::{client, names, unchanged};
use pontoon_net::text;
use pontoon_proto::admin as pb;
use std::path::Path;

const TRUST_SHORT: &[&str] = &[
    "tenant_name",
    "issuer",
    "audience",
    "account",
    "subjects",
    "claims",
    "manage",
];

const TRUST: &[&str] = &[
    "tenant_name",
    "issuer",
    "audience",
    "account",
    "subjects",
    "claims",
    "function_ids",
    "keys",
    "manage",
];

/// Maximum size of a key file, in bytes: the admin API accepts requests of 256 KiB.
const JWKS_FILE_MAX: u64 = 128 << 10;

/// Creates a trust, or changes its rules.
pub(super) async fn trust(rules: NewTrust) -> CommandResult {
    let of = &rules.of;
    let jwks = rules.jwks_file.as_deref().map(read_jwks).transpose()?;
    let mut client = client::connect_for_patch(&of.api).await?;
    let request = pb::SetTrustRequest {
        trusted: true,
        manage: rules.manage.map(Switch::is_on),
        clear: rules.clear.clone(),
        restrictions: restrictions(&of.api, &mut client, &rules).await?,
        jwks_uri: rules.jwks_uri.clone().unwrap_or_default(),
        jwks: jwks.unwrap_or_default(),
        ..request(of)
    };
    let trust = into_reply(&of.api, client.set_trust(request).await)?;
    if !trust.problem.is_empty() {
        note(&format!(
            "the queried node cannot fetch this issuer's keys, so its tokens will be rejected: {}",
            trust.problem
        ));
    }
    if !trust.warning.is_empty() {
        note(&format!("warning: {}", printable(&trust.warning)));
    }
    note_dry_run(of.dry_run, "add this trust");
    Ok(show(of.api.output, &trust, TRUST))
}

/// Removes a trust.
pub(super) async fn distrust(of: Trust) -> CommandResult {
    let mut client = client::connect_for_write(&of.api).await?;
    let request = request(&of);
    let unchanged = unchanged::distrust(&mut client, &request).await;
    let trust = into_reply(&of.api, client.set_trust(request).await)?;
    unchanged.inspect(|text| note(text));
    note_dry_run(of.dry_run, "remove this trust");
    Ok(show(of.api.output, &trust, TRUST))
}

fn request(of: &Trust) -> pb::SetTrustRequest {
    pb::SetTrustRequest {
        tenant: of.name.clone(),
        issuer: of.issuer.clone().unwrap_or_default(),
        audience: of.audience.clone().unwrap_or_default(),
        account: of.account.clone().unwrap_or_default(),
        dry_run: of.dry_run,
        ..pb::SetTrustRequest::default()
    }
}

/// The restrictions that the options name; `None` if they name none.
async fn restrictions(
    api: &ApiArgs,
    client: &mut Client,
    rules: &NewTrust,
) -> Result<Option<pb::TrustRestrictions>, CommandError> {
    let mut restrictions = pb::TrustRestrictions {
        subjects: rules.subject.clone(),
        claims: rules.claim.clone(),
        function_ids: Vec::new(),
    };
    for name in &rules.function {
        let tenant = names::tenant(api, client, rules.of.name.clone()).await?;
        restrictions
            .function_ids
            .push(names::function_of(api, client, &tenant, name.clone()).await?);
    }
    Ok(Some(restrictions).filter(|restrictions| *restrictions != pb::TrustRestrictions::default()))
}

fn read_jwks(path: &Path) -> Result<String, CommandError> {
    let bad = |why: &str| {
        CommandError::new(
            Code::Usage,
            format!("--jwks-file {}: {why}", path.display()),
        )
    };
    if path.metadata().is_ok_and(|file| file.len() > JWKS_FILE_MAX) {
        return Err(bad("it is larger than 128 KiB: check that it is a JWK Set"));
    }
    match text::read(path) {
        Ok(set) if set.trim().is_empty() => Err(bad("it is empty")),
        Ok(set) => Ok(set),
        Err(error) => Err(bad(&error.to_string())),
    }
}

/// Lists the trusts of all tenants.
pub(super) async fn all(api: ApiArgs) -> CommandResult {
    let mut client = client::connect(&api).await?;
    let reply = into_reply(
        &api,
        pages::trusts(&mut client, pb::ListTrustsRequest::default()).await,
    )?;
    Ok(list_short(api.output, &reply, TRUST_SHORT, TRUST))
}
