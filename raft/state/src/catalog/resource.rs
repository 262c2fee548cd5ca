//! Finds the trusts whose audience is a URL, which OAuth calls a *protected resource* (C-MCP-1).

use super::Catalog;
use super::command::{SigningKeys, TrustedParty};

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
}

/// The origin and the path of an HTTP URL that has nothing else, and that a header can quote.
fn split(url: &str) -> Option<(&str, &str)> {
    let rest = url
        .strip_prefix("https://")
        .or_else(|| url.strip_prefix("http://"))?;
    let path = rest.find('/').map_or("", |start| &rest[start..]);
    let is_plain = url
        .bytes()
        .all(|byte| byte.is_ascii_graphic() && !b"?#\"\\".contains(&byte));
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

impl Catalog {
    /// The resource with exactly this address. A trust with stored signing keys has no issuer that a client could ask.
    pub fn resource_at(&self, authority: &str, path: &str) -> Option<Resource<'_>> {
        let wanted = location(authority, path);
        let first = TrustedParty::Issuer {
            issuer: String::new(),
            audience: String::new(),
        };
        let entries = self.indexes.resources.range((wanted.clone(), first)..);
        let mut trusts = entries
            .take_while(|(location, _)| *location == wanted)
            .filter_map(|(_, party)| match party {
                TrustedParty::Issuer { issuer, audience }
                    if !matches!(self.trust_rules(party).keys, SigningKeys::Jwks(_)) =>
                {
                    Some((issuer.as_str(), audience.as_str()))
                }
                _ => None,
            });
        let (issuer, url) = trusts.next()?;
        let (origin, path) = split(url)?;
        let others = trusts
            .filter(|(_, other)| *other == url)
            .map(|(issuer, _)| issuer);
        Some(Resource {
            url,
            origin,
            path,
            issuers: std::iter::once(issuer).chain(others).collect(),
        })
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
