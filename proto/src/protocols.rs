//! Parses and filters `Sec-WebSocket-Protocol`, in which browsers send the values that other clients send as headers
//! (C-WSP).

use crate::names::{
    ABSORB, FUNCTION_ID, POLL_SECONDS, REQUEST_ID, SESSION_NAME, VERSION_ID, WINDOW,
};
use http::header::{HeaderMap, SEC_WEBSOCKET_PROTOCOL};

/// The key of the item that carries a credential.
const CREDENTIAL: &str = "authorization";

/// The key under which OpenAI's Realtime client sends its credential. Only Pontoon's own are taken from there.
const OPENAI_CREDENTIAL: &str = "openai-insecure-api-key";

/// The items of `Sec-WebSocket-Protocol` that carry keys: browsers can't set headers on a WebSocket,
/// so `function-id.<uuid>` and the like travel as subprotocols (C-WSP-1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Protocols<'a> {
    items: Vec<&'a str>,
}

impl<'a> Protocols<'a> {
    /// Splits all headers of the name at `,`, dropping exactly one leading space of each item.
    pub fn read(headers: &'a HeaderMap) -> Self {
        let mut items = Vec::new();
        for value in headers.get_all(SEC_WEBSOCKET_PROTOCOL) {
            let Ok(value) = value.to_str() else { continue };
            items.extend(
                value
                    .split(',')
                    .map(|item| item.strip_prefix(' ').unwrap_or(item)),
            );
        }
        Self { items }
    }

    /// The value of the first item with this key, verbatim. Keys are compared in any case; items
    /// without a dot have none.
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.all(key).next()
    }

    /// The values of all items with this key.
    pub fn all(&self, key: &str) -> impl Iterator<Item = &'a str> {
        self.items.iter().filter_map(move |item| {
            let (name, value) = item.split_once('.')?;
            name.eq_ignore_ascii_case(key).then_some(value)
        })
    }

    /// The credential in Pontoon's own item, or else a key or session token in OpenAI's (C-WSP-3).
    pub fn credential(&self) -> Option<&'a str> {
        self.get(CREDENTIAL).or_else(|| {
            self.get(OPENAI_CREDENTIAL)
                .filter(|value| value.starts_with(crate::key::PREFIX))
        })
    }

    /// All items as they were offered.
    pub fn items(&self) -> &[&'a str] {
        &self.items
    }

    /// The list to offer to the worker: never with a credential, and with Pontoon's other items only if the version
    /// wants them (C-WSP-2). Empty items are removed, because a sender must not generate them. So is white space, which
    /// is not part of an item (RFC 9110 5.6.1) and could make the next parser read another list. Empty if nothing is
    /// left to offer.
    pub fn forwarded(&self, keep_ours: bool) -> String {
        self.items
            .iter()
            .map(|item| item.trim())
            .filter(|item| !item.is_empty() && !is_credential(item))
            .filter(|item| keep_ours || !is_ours(item))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// The protocol to select in the handshake response, given the worker's selection (C-WSP-2).
    ///
    /// Chromium, `ws` and undici reject a handshake that selects none of the offered items. If all items were
    /// Pontoon's, the worker was offered nothing and can't select one. The item that names the function is echoed then,
    /// or else any but a credential. If the worker declines the client's own items, nothing is selected. Its selection
    /// counts only if it was offered, because clients close a connection that selects anything else.
    pub fn selected(&self, by_worker: Option<&str>) -> Option<&'a str> {
        let mut offered = self
            .items
            .iter()
            .map(|item| item.trim())
            .filter(|item| !item.is_empty() && !is_credential(item));
        if let Some(chosen) = by_worker.map(str::trim)
            && let Some(item) = offered.clone().find(|item| *item == chosen)
        {
            return Some(item);
        }
        if !offered.clone().all(is_ours) {
            return None;
        }
        offered
            .clone()
            .find(|item| key(item).is_some_and(|key| key.eq_ignore_ascii_case(FUNCTION_ID)))
            .or_else(|| offered.next())
    }
}

/// An item's key, even if white space would keep [`Protocols::get`] from finding it: anything that looks like a
/// credential must not reach a worker.
fn key(item: &str) -> Option<&str> {
    item.split_once('.').map(|(key, _)| key.trim())
}

fn is_credential(item: &str) -> bool {
    item.split_once('.').is_some_and(|(key, value)| {
        key.trim().eq_ignore_ascii_case(CREDENTIAL)
            || key.trim().eq_ignore_ascii_case(OPENAI_CREDENTIAL)
                && value.trim().starts_with(crate::key::PREFIX)
    })
}

/// Whether the item is meant for Pontoon, which includes a credential.
fn is_ours(item: &str) -> bool {
    is_credential(item)
        || key(item).is_some_and(|key| {
            [
                FUNCTION_ID,
                VERSION_ID,
                REQUEST_ID,
                SESSION_NAME,
                ABSORB,
                WINDOW,
                POLL_SECONDS,
            ]
            .iter()
            .any(|name| key.eq_ignore_ascii_case(name))
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    fn offered(list: &'static str) -> HeaderMap {
        let mut map = HeaderMap::new();
        map.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(list));
        map
    }

    #[test]
    fn c_wsp_2_the_worker_is_never_offered_a_credential() {
        let map = offered("authorization.tok, function-id.x,  Authorization.tok,graphql,, a.b");
        let list = Protocols::read(&map);
        assert_eq!(list.forwarded(false), "graphql, a.b");
        assert_eq!(list.forwarded(true), "function-id.x, graphql, a.b");
        let map = offered("authorization.tok, function-id.x");
        assert_eq!(Protocols::read(&map).forwarded(false), "");
        let map = offered("authorization.tok,  a.b , ,c");
        assert_eq!(Protocols::read(&map).forwarded(false), "a.b, c");
    }

    /// Proves C-WSP-2b.
    #[test]
    fn c_wsp_2_response_selects_an_offered_item_or_nothing() {
        for (list, by_worker, selected) in [
            ("graphql, a.b", Some("a.b"), Some("a.b")),
            ("graphql, a.b", None, None),
            ("graphql, a.b", Some("never-offered"), None),
            (
                "authorization.t, Function-Id.x",
                None,
                Some("Function-Id.x"),
            ),
            ("nvcf-reqid.i, function-id.x", None, Some("function-id.x")),
            ("authorization.t, nvcf-reqid.i", None, Some("nvcf-reqid.i")),
            (
                "function-id.x, nvcf-reqid.i",
                Some("nvcf-reqid.i"),
                Some("nvcf-reqid.i"),
            ),
            ("authorization.t", None, None),
            ("authorization.t", Some("authorization.t"), None),
            ("function-id.x, graphql", None, None),
            ("function-id.x, ,", None, Some("function-id.x")),
            ("", None, None),
        ] {
            let map = offered(list);
            let list = Protocols::read(&map);
            assert_eq!(list.selected(by_worker), selected, "{list:?} {by_worker:?}");
        }
    }
}
