//! Adds, changes and removes trusts: the token issuers and external accounts that may authenticate callers for a tenant.

use super::Context;
use super::access::Caller;
use super::lookup::function_for;
use super::status::trusts::{admits_strangers, warning};
use super::version_settings::InvalidSetting;
use pontoon_net::external::ExternalServer;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, SigningKeys, Trust, TrustedParty};
use pontoon_raft::record::Record as _;
use tonic::{Response, Status};

impl Context {
    pub(super) async fn set_trust(
        &self,
        caller: Caller,
        request: pb::SetTrustRequest,
    ) -> Result<Response<pb::Trust>, Status> {
        let party = party(&request)?;
        let catalog = if request.dry_run {
            self.catalog()
        } else {
            self.current_catalog().await?
        };
        let tenant = self.tenant_named(&request.tenant)?;
        let mut trust = Trust::of((party.clone(), tenant));
        let actor = caller.actor.clone();
        let mut commands = vec![Command::SetTrust {
            party: party.clone(),
            tenant,
            trusted: request.trusted,
            actor: actor.clone(),
        }];
        if request.trusted {
            let base = catalog
                .trust(&party)
                .map_or(trust, |known| Trust::clone(known));
            trust = resolve(
                &catalog,
                &request,
                Trust {
                    tenant,
                    ..base.clone()
                },
                self.clear_text,
            )?;
            check_strangers(&catalog, &trust).map_err(|problem| {
                Status::invalid_argument(format!(
                    "{problem}: add --subject or --claim, or admit all of them with --subject '*'"
                ))
            })?;
            commands.push(Command::ChangeTrust {
                party,
                fields: trust.changes_from(&base),
                actor,
            });
        } else if request.restrictions.is_some()
            || request.manage.is_some()
            || !request.clear.is_empty()
            || request.jwks_uri != request.jwks
        {
            return Err(Status::invalid_argument(
                "a trust is removed as a whole: omit restrictions and keys",
            ));
        }
        let written = self
            .write_or_check(
                &caller,
                Command::All(commands),
                &request.tenant,
                request.dry_run,
            )
            .await?;
        let mut reply = view(&catalog, &trust);
        if !request.trusted {
            reply.warning.clear();
        }
        if request.trusted && !reply.issuer.is_empty() {
            let reached = pontoon_auth::reach_issuer(&reply.issuer, &trust.keys, self.clear_text);
            reply.problem = reached.await.err().unwrap_or_default();
        }
        Ok(written.with(reply))
    }
}

/// A trust with the settings of a request or a catalog file. It keeps those that they omit.
pub(super) fn resolve(
    catalog: &Catalog,
    patch: &pb::SetTrustRequest,
    mut trust: Trust,
    clear_text: bool,
) -> Result<Trust, InvalidSetting> {
    let lists = patch.restrictions.clone().unwrap_or_default();
    for name in &patch.clear {
        match &**name {
            "subjects" if lists.subjects.is_empty() => trust.subjects.clear(),
            "claims" if lists.claims.is_empty() => trust.claims.clear(),
            "functions" if lists.function_ids.is_empty() => trust.functions.clear(),
            _ => {
                return Err(InvalidSetting::new(
                    "",
                    "clear takes `subjects`, `claims` or `functions`, and none that is also set",
                ));
            }
        }
    }
    let claim = |claim: &String| match claim.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err(InvalidSetting::new(
            "claims",
            format!("a claim must be NAME=VALUE, not {claim:?}"),
        )),
    };
    let function = |text: &String| {
        let stored = catalog
            .trust(&trust.party)
            .map_or(&[][..], |known| &known.functions);
        let id = function_for(catalog, trust.tenant, "function_ids", text).ok();
        id.filter(|id| catalog.may_call(trust.tenant, *id) || stored.contains(id)).ok_or_else(|| {
            InvalidSetting::new("functions", format!("there is no function {text} that this tenant may call: see `pontoon function list`"))
        })
    };
    let functions = lists
        .function_ids
        .iter()
        .map(function)
        .collect::<Result<_, _>>()?;
    replace(&mut trust.functions, functions);
    replace(
        &mut trust.claims,
        lists.claims.iter().map(claim).collect::<Result<_, _>>()?,
    );
    replace(&mut trust.subjects, lists.subjects);
    trust.manage = patch.manage.unwrap_or(trust.manage);
    trust.keys = signing_keys(patch, clear_text)?.unwrap_or(trust.keys);
    if let (TrustedParty::Issuer { issuer, .. }, SigningKeys::Discovery) =
        (&trust.party, &trust.keys)
    {
        ExternalServer::parse(issuer, clear_text)
            .map_err(|why| InvalidSetting::new("issuer", format!("issuer {why}")))?;
    }
    Ok(trust)
}

fn replace<T>(list: &mut Vec<T>, given: Vec<T>) {
    if !given.is_empty() {
        *list = given;
    }
}

/// The source of signing keys that a request names, if it names one.
fn signing_keys(
    request: &pb::SetTrustRequest,
    clear_text: bool,
) -> Result<Option<SigningKeys>, InvalidSetting> {
    let keys = match (request.jwks_uri.as_str(), request.jwks.as_str()) {
        ("", "") => return Ok(None),
        (uri, "") => ExternalServer::parse(uri, clear_text)
            .map(|_| SigningKeys::Uri(uri.to_owned()))
            .map_err(|why| {
                InvalidSetting::new("jwks_uri", format!("the URL of the JWK Set {why}"))
            }),
        ("", set) => pontoon_auth::public_keys(set)
            .map(|set| SigningKeys::Jwks(set.into()))
            .map_err(|why| InvalidSetting::new("jwks", format!("the key file {why}"))),
        _ => Err(InvalidSetting::new(
            "jwks",
            "give the URL of a JWK Set or the set itself, not both",
        )),
    };
    keys.map(Some)
}

/// The trusted party that a request names: an issuer with an audience, or an account.
pub(super) fn party(request: &pb::SetTrustRequest) -> Result<TrustedParty, Status> {
    let texts = [&request.issuer, &request.audience, &request.account];
    match texts.map(String::as_str) {
        [issuer, audience, ""] if !issuer.is_empty() && !audience.is_empty() => {
            Ok(TrustedParty::Issuer {
                issuer: issuer.to_owned(),
                audience: audience.to_owned(),
            })
        }
        ["", "", account] if !account.is_empty() => Ok(TrustedParty::Account(account.to_owned())),
        _ => Err(Status::invalid_argument(
            "specify either an issuer and an audience, or only an account",
        )),
    }
}

/// Rejects restrictions that would open a trust to all customers of a shared issuer. A stored trust may stay open.
pub(super) fn check_strangers(catalog: &Catalog, trust: &Trust) -> Result<(), String> {
    let was_open = catalog
        .trust(&trust.party)
        .is_some_and(|known| admits_strangers(known));
    if was_open || !admits_strangers(trust) {
        return Ok(());
    }
    Err(format!(
        "any customer of {} can get a token that this trust would accept",
        trust.party
    ))
}

pub(super) fn view(catalog: &Catalog, trust: &Trust) -> pb::Trust {
    let view = pb::Trust {
        tenant_id: trust.tenant.to_string(),
        tenant_name: catalog
            .tenant(trust.tenant)
            .map(|tenant| tenant.name.clone())
            .unwrap_or_default(),
        subjects: trust.subjects.clone(),
        claims: trust
            .claims
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        function_ids: trust.functions.iter().map(ToString::to_string).collect(),
        manage: trust.manage,
        warning: warning(catalog, trust)
            .map(|warning| format!("{}: {}", warning.what, warning.cure))
            .unwrap_or_default(),
        ..pb::Trust::default()
    };
    match trust.party.clone() {
        TrustedParty::Issuer { issuer, audience } => pb::Trust {
            issuer,
            audience,
            keys: trust.keys.to_string(),
            ..view
        },
        TrustedParty::Account(account) => pb::Trust { account, ..view },
    }
}
