//! Describes the records of a catalog as the keys and values of a catalog file. Most defaults are left out.

use super::values::Fields;
use crate::function_names::find_function;
use pontoon_net::clock;
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    KeyKind, Limit, Limited, SigningKeys, Tenant, Trust, TrustedParty, UserLimits,
};
use pontoon_schema::user_limits::Per;
use serde_json::Value;
use std::sync::Arc;

/// The last second that RFC 3339 can express.
const YEAR_9999: u64 = 253_402_300_799;

/// A record that a file describes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Record {
    Tenant(TenantId),
    Function(FunctionId),
    Version(VersionId),
    Key(KeyId),
    Trust(TenantId, TrustedParty),
}

impl Fields {
    fn put_limit(&mut self, limit: Limit) {
        self.put("limit.sessions", limit.sessions);
        self.put(
            "limit.rate",
            limit.rate.map(|rate| rate.per_1000s as f64 / 1000.0),
        );
        self.put("limit.burst", limit.rate.map(|rate| rate.burst));
    }

    fn put_user_limits(&mut self, all: &UserLimits) {
        let mut overrides = Vec::new();
        for (subject, limit) in all {
            let mut own = Fields::default();
            own.put("subject", subject.as_str());
            own.put("user_rate", limit.rate.map(|rate| Per::Minute.show(rate)));
            own.put(
                "user_tokens",
                limit.tokens.map(|tokens| Per::Day.show(tokens)),
            );
            if subject.is_empty() {
                self.0.extend(own.0);
            } else {
                let pairs =
                    Vec::from_iter(own.0.iter().map(|(key, value)| format!("{key} = {value}")));
                overrides.push(format!("{{ {} }}", pairs.join(", ")));
            }
        }
        if !overrides.is_empty() {
            self.0
                .push(("user_overrides", format!("[{}]", overrides.join(", "))));
        }
    }

    fn put_functions(&mut self, catalog: &Catalog, tenant: TenantId, functions: &[FunctionId]) {
        let name = |id: &FunctionId| {
            let function = catalog
                .function(*id)
                .filter(|one| find_function(catalog, tenant, &one.name) == Ok(*id));
            function.map_or_else(|| id.to_string(), |function| function.name.clone())
        };
        self.put("functions", functions.iter().map(name).collect::<Vec<_>>());
    }
}

/// The tenant with this name, or else with this id. Releases up to 0.3.0 took an id in a file for the name of a new tenant.
pub(super) fn find_tenant<'a>(catalog: &'a Catalog, text: &str) -> Option<&'a Arc<Tenant>> {
    catalog
        .tenant_by_name(text)
        .or_else(|| catalog.tenant(text.parse().ok()?))
}

impl Record {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Record::Tenant(_) => "tenant",
            Record::Function(_) => "function",
            Record::Version(_) => "version",
            Record::Key(_) => "key",
            Record::Trust(..) => "trust",
        }
    }

    /// Its name in a diff, such as `acme/llm/v1`.
    pub(super) fn name(&self, catalog: &Catalog) -> Option<String> {
        Some(match self {
            Record::Tenant(id) => catalog.tenant(*id)?.name.clone(),
            Record::Function(id) => {
                let function = catalog.function(*id)?;
                format!(
                    "{}/{}",
                    catalog.tenant(function.tenant)?.name,
                    function.name
                )
            }
            Record::Version(id) => {
                let function = Record::Function(catalog.version(*id)?.function).name(catalog)?;
                format!(
                    "{function}/{}",
                    catalog
                        .version_name(*id)
                        .map_or_else(|| id.to_string(), str::to_owned)
                )
            }
            Record::Key(id) => match &catalog.key(*id)?.kind {
                KeyKind::Client { tenant, .. } => {
                    format!("of clients of {}", catalog.tenant(*tenant)?.name)
                }
                KeyKind::Worker { version, .. } => {
                    format!("of workers of {}", Record::Version(*version).name(catalog)?)
                }
                KeyKind::Admin(_) => "of an operator".to_owned(),
            },
            Record::Trust(tenant, party) => {
                format!("of {} in {party}", catalog.tenant(*tenant)?.name)
            }
        })
    }

    /// Its fields; `None` if it does not exist or is revoked.
    pub(super) fn fields(&self, catalog: &Catalog) -> Option<Fields> {
        let mut fields = Fields::default();
        match self {
            Record::Tenant(id) => {
                catalog.tenant(*id)?;
                fields.put("suspended", catalog.suspended(*id));
                fields.put_limit(catalog.limit(Limited::Tenant(*id)));
                catalog
                    .user_limits(*id)
                    .inspect(|all| fields.put_user_limits(all));
            }
            Record::Function(id) => {
                fields.put("name", catalog.function(*id)?.name.as_str());
                fields.put("aliases", catalog.aliases(*id));
                let mut guests: Vec<&str> = catalog
                    .guests(*id)
                    .filter_map(|guest| Some(catalog.tenant(guest)?.name.as_str()))
                    .collect();
                guests.sort_unstable();
                fields.put("shared_with", guests);
            }
            Record::Version(id) => {
                let version = catalog.version(*id)?;
                super::version::show(catalog, version, &mut fields);
                fields.put(
                    "weight",
                    catalog
                        .weight(version.function, *id)
                        .filter(|weight| *weight > 0),
                );
                fields.put_limit(version.limit);
            }
            Record::Key(id) => {
                let key = catalog.key(*id).filter(|key| !key.revoked)?;
                fields.put("sha256", (!key.public).then(|| hex::encode(key.hash)));
                fields.put("public", key.public);
                fields.put("subject", key.subject.as_str());
                match &key.kind {
                    KeyKind::Client { tenant, functions } => {
                        fields.put_functions(catalog, *tenant, functions)
                    }
                    KeyKind::Worker { .. } => {}
                    KeyKind::Admin(role) => fields.put("role", role.name()),
                }
                fields.put(
                    "expires",
                    key.expires_unix.map(|time| {
                        if time <= YEAR_9999 {
                            Value::from(clock::utc(time))
                        } else {
                            time.into()
                        }
                    }),
                );
                fields.put("one_session", key.one_session);
                fields.put("may_mint", key.may_mint);
                fields.put("user_header", key.user_header.as_deref());
                fields.put("allow", key.allow.as_slice());
                if matches!(key.kind, KeyKind::Client { .. }) {
                    fields.put_bool("manage", !key.no_manage);
                }
            }
            Record::Trust(tenant, party) => {
                trust(
                    catalog,
                    catalog
                        .trust(party)
                        .filter(|trust| trust.tenant == *tenant)?,
                    &mut fields,
                );
            }
        }
        Some(fields)
    }
}

fn trust(catalog: &Catalog, trust: &Trust, fields: &mut Fields) {
    match &trust.party {
        TrustedParty::Issuer { issuer, audience } => {
            fields.put("issuer", issuer.as_str());
            fields.put("audience", audience.as_str());
        }
        TrustedParty::Account(account) => fields.put("account", account.as_str()),
    }
    fields.put("subjects", trust.subjects.as_slice());
    fields.put(
        "claims",
        trust
            .claims
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect::<Vec<_>>(),
    );
    fields.put_functions(catalog, trust.tenant, &trust.functions);
    fields.put_bool("manage", trust.manage);
    match &trust.keys {
        SigningKeys::Discovery => {}
        SigningKeys::Uri(uri) => fields.put("jwks_uri", uri.as_str()),
        SigningKeys::Jwks(set) => fields.put("jwks", &**set),
    }
}
