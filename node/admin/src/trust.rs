//! Adds and removes trusts: the token issuers and external accounts that may authenticate callers for a tenant.

use super::Context;
use super::access::Caller;
use super::read::parse;
use super::status::trusts::{admits_strangers, warning};
use super::write::{atomic, unknown};
use pontoon_net::external::ExternalServer;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, Restrictions, SigningKeys, TrustedParty};
use tonic::{Response, Status};

impl Context {
    pub(super) async fn set_trust(
        &self,
        caller: Caller,
        request: pb::SetTrustRequest,
    ) -> Result<Response<pb::Trust>, Status> {
        let tenant = self.tenant_named(&request.tenant)?;
        let party = party(&request)?;
        let catalog = self.catalog();
        let restrictions = request
            .restrictions
            .as_ref()
            .map(|asked| restrictions(&catalog, tenant, asked))
            .transpose()?;
        let keys = signing_keys(&request, self.clear_text)?;
        let discovers =
            *keys.as_ref().unwrap_or(&catalog.trust_rules(&party).keys) == SigningKeys::Discovery;
        if let (TrustedParty::Issuer { issuer, .. }, true) = (&party, request.trusted && discovers)
        {
            ExternalServer::parse(issuer, self.clear_text)
                .map_err(|why| Status::invalid_argument(format!("issuer {why}")))?;
        }
        let actor = || caller.actor.clone();
        let mut commands = vec![Command::SetTrust {
            party: party.clone(),
            tenant,
            trusted: request.trusted,
            actor: actor(),
        }];
        let has_rules = restrictions.is_some() || keys.is_some();
        if !request.trusted && (has_rules || request.manage.is_some()) {
            return Err(Status::invalid_argument(
                "a trust is removed as a whole: omit restrictions and keys",
            ));
        }
        let is_new = request.trusted && catalog.tenant_trusting(&party).is_none();
        if is_new || restrictions.is_some() {
            let wanted = restrictions.clone().unwrap_or_default();
            check_strangers(&catalog, &party, &wanted).map_err(|problem| {
                Status::invalid_argument(format!(
                    "{problem}: add --subject or --claim, or admit all of them with --subject '*'"
                ))
            })?;
        }
        if has_rules {
            commands.push(Command::SetTrustRules {
                party: party.clone(),
                restrictions,
                keys,
                actor: actor(),
            });
        }
        let manage = request.manage.or(is_new.then_some(true));
        commands.extend(
            manage.and_then(|may_manage| manage_command(&catalog, &party, may_manage, actor())),
        );
        let command = atomic(commands);
        // The response shows the result also on a dry run.
        let catalog = self.check_command(command.clone())?;
        let written = self
            .write_or_check(&caller, command, &request.tenant, request.dry_run)
            .await?;
        let mut trust = view(&catalog, &party, tenant);
        if request.trusted && !trust.issuer.is_empty() {
            let reached = pontoon_auth::reach_issuer(
                &trust.issuer,
                &catalog.trust_rules(&party).keys,
                self.clear_text,
            )
            .await;
            trust.problem = reached.err().unwrap_or_default();
        }
        Ok(written.with(trust))
    }
}

/// The command that lets a trust's callers manage model servers or not; `None` if it has that setting already.
pub(super) fn manage_command(
    catalog: &Catalog,
    party: &TrustedParty,
    may_manage: bool,
    actor: String,
) -> Option<Command> {
    (catalog.trust_may_manage(party) != may_manage).then(|| Command::SetTrustManage {
        party: party.clone(),
        may_manage,
        actor,
    })
}

/// The source of signing keys that a request names, if it names one.
pub(super) fn signing_keys(
    request: &pb::SetTrustRequest,
    clear_text: bool,
) -> Result<Option<SigningKeys>, Status> {
    let keys = match (request.jwks_uri.as_str(), request.jwks.as_str()) {
        ("", "") => return Ok(None),
        (uri, "") => ExternalServer::parse(uri, clear_text)
            .map(|_| SigningKeys::Uri(uri.to_owned()))
            .map_err(|why| format!("the URL of the JWK Set {why}")),
        ("", set) => pontoon_auth::public_keys(set)
            .map(|set| SigningKeys::Jwks(set.into()))
            .map_err(|why| format!("the key file {why}")),
        _ => Err("give the URL of a JWK Set or the set itself, not both".to_owned()),
    };
    keys.map(Some).map_err(Status::invalid_argument)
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

fn restrictions(
    catalog: &Catalog,
    tenant: TenantId,
    asked: &pb::TrustRestrictions,
) -> Result<Restrictions, Status> {
    let claims = asked
        .claims
        .iter()
        .map(|claim| match claim.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
            None => Err(Status::invalid_argument(format!(
                "a claim must be NAME=VALUE, not {claim:?}"
            ))),
        });
    let functions = asked.function_ids.iter().map(|text| {
        let id: FunctionId = parse("function_ids", text)?;
        if catalog.may_call(tenant, id) {
            Ok(id)
        } else {
            Err(unknown(
                "function",
                &format!("{id} that this tenant may call"),
            ))
        }
    });
    Ok(Restrictions {
        subjects: asked.subjects.clone(),
        claims: claims.collect::<Result<_, _>>()?,
        functions: functions.collect::<Result<_, _>>()?,
    })
}

/// Rejects restrictions that would open a trust to all customers of a shared issuer. A stored trust may stay open.
pub(super) fn check_strangers(
    catalog: &Catalog,
    party: &TrustedParty,
    wanted: &Restrictions,
) -> Result<(), String> {
    let was_open = catalog.tenant_trusting(party).is_some()
        && admits_strangers(party, &catalog.trust_rules(party).restrictions);
    if was_open || !admits_strangers(party, wanted) {
        return Ok(());
    }
    Err(format!(
        "any customer of {party} can get a token that this trust would accept"
    ))
}

pub(super) fn view(catalog: &Catalog, party: &TrustedParty, tenant: TenantId) -> pb::Trust {
    let known = catalog.tenant(tenant);
    let rules = catalog.trust_rules(party);
    let Restrictions {
        subjects,
        claims,
        functions,
    } = &rules.restrictions;
    let warning = warning(catalog, party, tenant);
    let trust = pb::Trust {
        tenant_id: tenant.to_string(),
        tenant_name: known.map(|tenant| tenant.name.clone()).unwrap_or_default(),
        subjects: subjects.clone(),
        claims: claims
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        function_ids: functions.iter().map(ToString::to_string).collect(),
        manage: catalog.trust_may_manage(party),
        warning: warning
            .map(|warning| format!("{}: {}", warning.what, warning.cure))
            .unwrap_or_default(),
        ..pb::Trust::default()
    };
    match party.clone() {
        TrustedParty::Issuer { issuer, audience } => pb::Trust {
            issuer,
            audience,
            keys: rules.keys.to_string(),
            ..trust
        },
        TrustedParty::Account(account) => pb::Trust { account, ..trust },
    }
}
