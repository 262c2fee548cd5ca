//! Finds the trusts whose audience is a URL, which OAuth calls a *protected resource* (C-MCP-1).

use super::Catalog;
use super::command::{SigningKeys, Trust, TrustedParty};

/// A resource, and the issuers of its tokens.
#[derive(Debug, PartialEq, Eq)]
pub struct Resource<'a> {
    /// Its URL, as the trusts have it.
    pub url: &'a str,
    /// The same in two parts: the scheme with the authority, and the path, which is empty for the root.
    pub origin: &'a str,
    /// See `origin`.
    pub path: &'a str,
    /// Never empty.
    pub issuers: Vec<&'a str>,
    /// The scopes that their trusts require, which a client must request.
    pub scopes: Vec<&'a str>,
}

fn is_quotable(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'\\')
}

/// The origin and the path of an HTTP URL that has nothing else, and that a header can quote.
fn split(url: &str) -> Option<(&str, &str)> {
    let rest = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"))?;
    let path = rest.find('/').map_or("", |start| &rest[start..]);
    let is_plain = is_quotable(url) && !url.contains(['?', '#']);
    is_plain.then(|| {
        (
            &url[..url.len() - path.len()],
            if path == "/" { "" } else { path },
        )
    })
}

/// The same text for all spellings of an address. It lacks the scheme, which a load balancer may change.
fn location(authority: &str, path: &str) -> String {
    let host = authority
        .strip_suffix(":443")
        .or_else(|| authority.strip_suffix(":80"))
        .unwrap_or(authority);
    host.to_ascii_lowercase() + path.trim_end_matches('/')
}

/// A trust's entry in the index of resources.
pub(super) fn index_entry(party: &TrustedParty) -> Option<(String, TrustedParty)> {
    let TrustedParty::Issuer { audience, .. } = party else {
        return None;
    };
    let (origin, path) = split(audience)?;
    Some((location(origin.split_once("//")?.1, path), party.clone()))
}

/// Whether a claim is a list of scopes: `scope` (RFC 8693 4.2), or `scp`, its name at Okta and Entra ID.
pub fn is_scope_claim(name: &str) -> bool {
    matches!(name, "scope" | "scp")
}

impl Trust {
    /// The scopes that a client must request, as far as a challenge may name them.
    pub fn scopes(&self) -> impl Iterator<Item = &str> {
        let claims = self.claims.iter().filter(|(name, _)| is_scope_claim(name));
        claims
            .flat_map(|(_, scopes)| scopes.split_whitespace())
            .filter(|scope| is_quotable(scope) && *scope != "offline_access")
    }
}

impl Catalog {
    /// The resource with exactly this address. A trust with stored signing keys has no issuer that a client could ask.
    pub fn resource_at(&self, authority: &str, path: &str) -> Option<Resource<'_>> {
        let wanted = location(authority, path);
        let first = TrustedParty::Issuer {
            issuer: String::new(),
            audience: String::new(),
        };
        let entries = self.indexes.resources.range((wanted.clone(), first)..);
        let mut resource: Option<Resource<'_>> = None;
        for (_, party) in entries.take_while(|(location, _)| *location == wanted) {
            let rules = self.trust(party)?;
            let TrustedParty::Issuer { issuer, audience } = party else {
                continue;
            };
            if matches!(rules.keys, SigningKeys::Jwks(_)) {
                continue;
            }
            let (origin, path) = split(audience)?;
            let found = resource.get_or_insert(Resource {
                url: audience,
                origin,
                path,
                issuers: Vec::new(),
                scopes: Vec::new(),
            });
            if found.url == audience {
                found.issuers.push(issuer);
                for scope in rules.scopes() {
                    if !found.scopes.contains(&scope) {
                        found.scopes.push(scope);
                    }
                }
            }
        }
        resource
    }

    /// The innermost resource that a path belongs to.
    pub fn resource_above(&self, authority: &str, path: &str) -> Option<Resource<'_>> {
        if self.indexes.resources.is_empty() {
            return None;
        }
        // No audience is longer.
        let start = &path[..path.floor_char_boundary(super::valid::TEXT_MAX)];
        let parents = start.rmatch_indices('/').map(|(end, _)| &start[..end]);
        std::iter::once(start)
            .chain(parents)
            .find_map(|path| self.resource_at(authority, path))
    }
}
