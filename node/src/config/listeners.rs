//! Validates listeners and advertised addresses: each needs its own port and a reachable address, and plaintext beyond
//! loopback must be allowed explicitly.

use super::raw::{Listen, Raw};
use super::{ConfigError, bad};
use pontoon_proxy::proxies::{Proxies, Range};
use std::net::IpAddr;

/// Checks listeners and advertised addresses. `tls` and `front` say whether there is TLS between nodes
/// and towards clients.
pub(super) fn check(raw: &Raw, tls: bool, front: bool) -> Result<(), ConfigError> {
    let mut listeners = raw.listen.all().to_vec();
    listeners.retain(|(key, _)| *key != "client_tls" || front);
    if raw.listen.client_tls_sidecars && !(tls && front) {
        return bad(
            "listen.client_tls_sidecars needs all five files of [tls]: set them, or remove it",
        );
    }
    for (index, (key, address)) in listeners.iter().enumerate() {
        if let Some((other, _)) = listeners[..index]
            .iter()
            .find(|(_, taken)| taken == address && address.port() != 0)
        {
            return bad(format!(
                "listen.{key} and listen.{other} are both {address}: each needs its own port"
            ));
        }
        if *key == "client_tls" {
            // It always has TLS, and its address is not advertised.
            continue;
        }
        let advertised = match *key {
            "client" => &raw.advertise.client,
            "worker" => &raw.advertise.worker,
            "peer" => &raw.advertise.peer,
            "admin" => &raw.advertise.admin,
            _ => &raw.advertise.ops,
        };
        // The client port has no TLS. The ops port supports TLS, and without it reveals only counts, names and ids.
        let guarded = match *key {
            "client" => false,
            "ops" => tls || front,
            _ => tls,
        };
        if !guarded && !raw.insecure {
            if !address.ip().is_loopback() {
                return clear(&format!("listen.{key}"), &address.to_string(), key);
            }
            // The advertised address may be the TLS port's, while the plaintext port stays on loopback.
            let other = *key == "client" && front;
            if let Some(advertised) = advertised.as_ref().filter(|text| !is_loopback(text))
                && !other
            {
                return clear(&format!("advertise.{key}"), advertised, key);
            }
        }
        if address.ip().is_unspecified() && advertised.is_none() {
            return bad(format!(
                "listen.{key} is {address}, which others can't connect to: set advertise.{key} \
                 to host:port"
            ));
        }
        if let Some(text) = advertised
            && !is_host_port(text)
        {
            return bad(format!(
                "advertise.{key} is {text:?}, which is not host:port"
            ));
        }
    }
    Ok(())
}

/// Reads a list of load balancers, `listen.<key>`.
pub(super) fn proxies(key: &str, texts: &[String]) -> Result<Proxies, ConfigError> {
    let ranges: Result<Vec<Range>, ConfigError> = texts
        .iter()
        .map(|text| {
            text.parse()
                .map_err(|why| ConfigError(format!("listen.{key}: {text:?} {why}")))
        })
        .collect();
    ranges.map(Proxies::new)
}

/// The addresses that may send a PROXY header to the ops port: `ops_proxy_from`, and the client load balancers, whose
/// health checks send one too.
pub(super) fn ops_proxies(listen: &Listen) -> Result<Proxies, ConfigError> {
    let texts = [
        &*listen.ops_proxy_from,
        &listen.client_proxy_from,
        &listen.client_tls_proxy_from,
    ];
    proxies("ops_proxy_from", &texts.concat())
}

fn clear(key: &str, value: &str, port: &str) -> Result<(), ConfigError> {
    let way_out = match port {
        "client" => "",
        _ => "set [tls] (`pontoon cert` creates certificates), ",
    };
    bad(format!(
        "{key} is {value}, which is not loopback, and traffic would be in plaintext: {way_out}use a loopback address, \
         or allow plaintext with `insecure = true` or --insecure"
    ))
}

fn is_host_port(text: &str) -> bool {
    text.rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

/// Whether `host:port` is certainly loopback. Any name except `localhost` may resolve elsewhere.
fn is_loopback(text: &str) -> bool {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host);
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || bare.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{TLS, load};

    #[test]
    fn plaintext_beyond_loopback_requires_insecure() {
        let listen = "[listen]\nclient = \"0.0.0.0:10081\"\n";
        let error = load(|file| file.clone() + listen).unwrap_err();
        assert!(error.0.contains("insecure = true"), "{error}");
        let error = load(|file| format!("insecure = true\n{file}{listen}")).unwrap_err();
        assert!(error.0.contains("advertise.client"), "{error}");
        for (advertise, good) in [
            ("peer = \"[::1]:1\"", true),
            ("peer = \"localhost:1\"", true),
            ("peer = \"node-1.example:1\"", false),
            ("peer = \"10.0.0.1:1\"", false),
        ] {
            let loaded = load(|file| format!("{file}[advertise]\n{advertise}\n"));
            assert_eq!(loaded.is_ok(), good, "{advertise}: {loaded:?}");
        }
    }

    #[test]
    fn tls_allows_any_address_except_for_the_plaintext_client_port() {
        let anywhere = |key: &str| {
            let listen = format!("[listen]\n{key} = \"10.0.0.1:9000\"\n");
            load(|file| format!("{file}{TLS}{listen}"))
        };
        for key in ["worker", "peer", "admin", "ops"] {
            let config = anywhere(key).unwrap();
            assert_eq!(config.clear_sidecars, key != "worker");
        }
        let error = anywhere("client").unwrap_err();
        assert!(error.0.contains("listen.client"), "{error}");
    }

    #[test]
    fn c_lsn_1_client_tls_port_is_validated_only_if_enabled() {
        let front = "[tls]\nclient_cert_file = \"/c\"\nclient_key_file = \"/k\"\n";
        let listen = "[listen]\nclient_tls = \"0.0.0.0:10443\"\n";
        load(|file| file + listen + front).unwrap();
        let taken = "[listen]\nclient_tls = \"127.0.0.1:10081\"\n";
        load(|file| file + taken).unwrap();
        let error = load(|file| file + taken + front).unwrap_err();
        assert!(
            error.0.contains("listen.client_tls and listen.client"),
            "{error}"
        );
    }

    #[test]
    fn c_lsn_1_client_tls_port_may_be_advertised() {
        let front = "[tls]\nclient_cert_file = \"/c\"\nclient_key_file = \"/k\"\n";
        let advertise = "[advertise]\nclient = \"198.51.100.7:10443\"\n";
        let config = load(|file| file + advertise + front).unwrap();
        assert_eq!(config.advertise.client, "198.51.100.7:10443");
        let error = load(|file| file + advertise).unwrap_err();
        assert!(error.0.contains("advertise.client"), "{error}");
    }

    #[test]
    fn c_lsn_5_lists_of_balancers_are_read_and_their_errors_name_the_key() {
        let list = |key: &str, text: &str| {
            let listen = format!("[listen]\n{key} = {text}\n");
            load(|file| file + &listen)
        };
        let config = list("client_proxy_from", "[\"10.0.0.0/8\", \"::1\"]").unwrap();
        assert!(config.client_proxies.include("10.1.2.3".parse().unwrap()));
        assert!(
            !config
                .client_tls_proxies
                .include("10.1.2.3".parse().unwrap())
        );
        assert!(config.ops_proxies.include("10.1.2.3".parse().unwrap()));
        let config = list("ops_proxy_from", "[\"127.0.0.1\"]").unwrap();
        assert!(config.ops_proxies.include("127.0.0.1".parse().unwrap()));
        assert!(!config.client_proxies.include("127.0.0.1".parse().unwrap()));
        let error = list("client_tls_proxy_from", "[\"10.0.0.1/8\"]").unwrap_err();
        let wanted = "listen.client_tls_proxy_from: \"10.0.0.1/8\" has bits";
        assert!(error.0.starts_with(wanted), "{error}");
    }

    #[test]
    fn two_listeners_never_share_a_port() {
        let error =
            load(|file| file.clone() + "[listen]\nclient = \"127.0.0.1:10086\"\n").unwrap_err();
        assert!(
            error.0.contains("listen.worker and listen.client"),
            "{error}"
        );
    }

    #[test]
    fn advertised_address_needs_host_and_port() {
        let error = load(|file| file.clone() + "[advertise]\nops = \"localhost\"\n").unwrap_err();
        assert!(error.0.contains("advertise.ops"), "{error}");
    }
}
