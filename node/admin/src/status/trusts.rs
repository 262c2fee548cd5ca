//! Finds the trusts that admit every customer of a shared issuer (C-KEY-6).

use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Trust, TrustedParty};

/// Issuers that sign tokens for all their customers, and let the requester choose the audience.
const SHARED_ISSUERS: [&str; 6] = [
    "accounts.google.com",
    "token.actions.githubusercontent.com",
    "gitlab.com",
    "app.terraform.io",
    "agent.buildkite.com",
    "oidc.vercel.com",
];

/// Whether any customer of a shared issuer passes the restrictions, although they don't ask for that with the subject `*`.
/// Functions limit what callers may do, not who they are.
pub(crate) fn admits_strangers(trust: &Trust) -> bool {
    let Trust {
        party,
        subjects,
        claims,
        ..
    } = trust;
    let TrustedParty::Issuer { issuer, .. } = party else {
        return false;
    };
    let host = issuer.trim_start_matches("https://").trim_end_matches('/');
    if !SHARED_ISSUERS.contains(&host) || subjects.iter().any(|pattern| pattern == "*") {
        return false;
    }
    // The subjects of GitHub and GitLab begin like this for all customers.
    let matches_all = |pattern: &String| {
        pattern.trim_matches('*').is_empty()
            || ["repo:*", "project_path:*"]
                .iter()
                .any(|any| pattern.starts_with(any))
    };
    let is_common = |(name, _): &(String, String)| ["iss", "aud"].contains(&name.as_str());
    claims.iter().all(is_common) && (subjects.is_empty() || subjects.iter().any(matches_all))
}

/// The warning for a trust that any customer of a shared issuer can obtain tokens for.
pub(crate) fn warning(catalog: &Catalog, trust: &Trust) -> Option<pb::Warning> {
    let party = &trust.party;
    let tenant = &catalog
        .tenant(trust.tenant)
        .filter(|_| admits_strangers(trust))?
        .name;
    Some(pb::Warning {
        kind: pontoon_findings::Kind::Setting.into(),
        subject: tenant.clone(),
        what: format!(
            "tenant {tenant} trusts {party} without restrictions, and any customer of that issuer can get such a token"
        ),
        cure: "repeat `pontoon tenant trust` with --subject or --claim".to_owned(),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_key_6_restrictions_that_every_customer_passes_count_as_none() {
        let party = TrustedParty::Issuer {
            issuer: "https://gitlab.com".to_owned(),
            audience: "pontoon".to_owned(),
        };
        for (subjects, claim, expected) in [
            (&[][..], None, true),
            (&["**"], None, true),
            (&["repo:acme/*", "repo:*:ref:refs/heads/main"], None, true),
            (&[], Some("aud"), true),
            (&["repo:acme/*"], None, false),
            (&["*@acme.example"], None, false),
            (&["**"], Some("hd"), false),
            (&["*"], None, false),
        ] {
            let trust = Trust {
                subjects: subjects.iter().map(|&subject| subject.to_owned()).collect(),
                claims: Vec::from_iter(claim.map(|name: &str| (name.to_owned(), "x".to_owned()))),
                ..Trust::of((
                    party.clone(),
                    pontoon_proto::id::TenantId::from_random([1; 16]),
                ))
            };
            assert_eq!(admits_strangers(&trust), expected, "{trust:?}");
        }
    }
}
