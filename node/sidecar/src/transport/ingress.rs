//! Parses the address of an ingress, an HTTPS proxy in front of the nodes' worker ports: `https://HOST[:PORT][/PATH]`.

use http::Uri;
use pontoon_net::discovery::address::Address;

/// Appended to the path, so that the request matches a proxy's prefix with or without a final slash.
pub(super) const WEBSOCKET_PATH: &str = "/v1/connect";

/// A parsed `https://` address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Ingress {
    /// The `HOST:PORT` to dial.
    pub(super) address: String,
    /// The path of the WebSocket request.
    pub(super) path: String,
}

impl Ingress {
    /// The errors don't quote the URL, because it may contain a password.
    pub(super) fn parse(url: &str) -> Result<Self, &'static str> {
        const MALFORMED: &str =
            "a URL must be https://HOST[:PORT][/PATH], without a user or a query";
        let uri: Uri = url.parse().map_err(|_| MALFORMED)?;
        if uri.scheme_str() != Some("https") {
            return Err("a URL must begin with https://; for plaintext, write HOST:PORT");
        }
        let authority = uri.authority().ok_or(MALFORMED)?;
        let address = if authority.as_str() == authority.host() {
            format!("{authority}:443")
        } else {
            authority.to_string()
        };
        let is_host = matches!(address.parse(), Ok(Address::Host(..) | Address::Socket(_)));
        if !is_host || url.contains(['?', '#']) {
            return Err(MALFORMED);
        }
        let path = format!("{}{WEBSOCKET_PATH}", uri.path().trim_end_matches('/'));
        Ok(Self { address, path })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_have_an_optional_port_and_path() {
        for (url, address, path) in [
            ("https://a.example", "a.example:443", "/v1/connect"),
            ("https://a.example:8443/", "a.example:8443", "/v1/connect"),
            ("https://[::1]/gpu/in/", "[::1]:443", "/gpu/in/v1/connect"),
        ] {
            let ingress = Ingress::parse(url).unwrap();
            assert_eq!((&*ingress.address, &*ingress.path), (address, path));
        }
        for url in [
            "http://a.example",
            "wss://a.example",
            "https://",
            "https://a.example:0",
            "https://a.example:x",
            "https://user:secret@a.example",
            "https://a.example/?b",
            "https://a.example/b c",
        ] {
            assert!(Ingress::parse(url).is_err(), "{url}");
        }
    }
}
