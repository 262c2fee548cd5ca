//! Validates listeners and advertised addresses: each needs its own port and a reachable address, and plaintext beyond
//! loopback must be allowed explicitly.

use super::raw::{Listen, Raw};
use super::{ConfigError, bad};
use pontoon_proxy::{Proxies, Range};
use std::net::{IpAddr, SocketAddr};

/// An enabled listener.
struct Listener<'a> {
    /// Its key in `[listen]` and `[advertise]`.
    key: &'static str,
    address: SocketAddr,
    advertised: Advertised<'a>,
    transport: Transport,
}

/// The address at which other machines reach a listener.
#[derive(Clone, Copy)]
enum Advertised<'a> {
    /// The listener's own.
    Own,
    Configured(&'a str),
    /// It may be that of `listen.client_tls`, while the plaintext port stays on loopback.
    MaybeTls(&'a str),
    Never,
}

#[derive(Clone, Copy)]
enum Transport {
    Tls,
    /// Plaintext, because `[tls]` is not set.
    Unconfigured,
    /// The client port never has TLS.
    Plaintext,
}

/// `tls` and `front` say whether there is TLS between nodes and towards clients.
fn enabled(raw: &Raw, tls: bool, front: bool) -> Vec<Listener<'_>> {
    let Raw {
        listen, advertise, ..
    } = raw;
    fn of<'a>(
        key: &'static str,
        address: SocketAddr,
        advertised: Option<&'a String>,
        has_tls: bool,
    ) -> Listener<'a> {
        Listener {
            key,
            address,
            advertised: advertised.map_or(Advertised::Own, |text| Advertised::Configured(text)),
            transport: if has_tls {
                Transport::Tls
            } else {
                Transport::Unconfigured
            },
        }
    }
    let client = Listener {
        key: "client",
        address: listen.client,
        advertised: match &advertise.client {
            Some(text) if front => Advertised::MaybeTls(text),
            Some(text) => Advertised::Configured(text),
            None => Advertised::Own,
        },
        transport: Transport::Plaintext,
    };
    let client_tls = front.then_some(Listener {
        key: "client_tls",
        address: listen.client_tls,
        advertised: Advertised::Never,
        transport: Transport::Tls,
    });
    let others = [
        of("worker", listen.worker, advertise.worker.as_ref(), tls),
        of("peer", listen.peer, advertise.peer.as_ref(), tls),
        of("admin", listen.admin, advertise.admin.as_ref(), tls),
        of("ops", listen.ops, advertise.ops.as_ref(), tls || front),
    ];
    Vec::from_iter([client].into_iter().chain(client_tls).chain(others))
}

/// Checks listeners and advertised addresses. The flags are those of [`enabled`].
pub(super) fn check(raw: &Raw, tls: bool, front: bool) -> Result<(), ConfigError> {
    if raw.listen.client_tls_sidecars && !(tls && front) {
        return bad(
            "listen.client_tls_sidecars needs all five files of [tls]: set them, or remove it",
        );
    }
    let listeners = enabled(raw, tls, front);
    for (index, listener) in listeners.iter().enumerate() {
        listener.check_port(&listeners[..index])?;
        if !raw.insecure {
            listener.check_plaintext()?;
        }
        listener.check_advertised()?;
    }
    Ok(())
}

impl Listener<'_> {
    fn check_port(&self, earlier: &[Self]) -> Result<(), ConfigError> {
        let Self { key, address, .. } = *self;
        match earlier
            .iter()
            .find(|other| other.address == address && address.port() != 0)
        {
            Some(other) => bad(format!(
                "listen.{key} and listen.{} are both {address}: each needs its own port",
                other.key
            )),
            None => Ok(()),
        }
    }

    fn check_plaintext(&self) -> Result<(), ConfigError> {
        let way_out = match self.transport {
            Transport::Tls => return Ok(()),
            Transport::Unconfigured => "set [tls] (`pontoon cert` creates certificates), ",
            Transport::Plaintext => "",
        };
        let (table, value) = match self.advertised {
            _ if !self.address.ip().is_loopback() => ("listen", self.address.to_string()),
            Advertised::Configured(text) if !is_loopback(text) => ("advertise", text.to_owned()),
            _ => return Ok(()),
        };
        bad(format!(
            "{table}.{} is {value}, which is not loopback, and traffic would be in plaintext: {way_out}use a loopback \
             address, or allow plaintext with `insecure = true` or --insecure",
            self.key
        ))
    }

    fn check_advertised(&self) -> Result<(), ConfigError> {
        let Self { key, address, .. } = *self;
        match self.advertised {
            Advertised::Own if address.ip().is_unspecified() => bad(format!(
                "listen.{key} is {address}, which others can't connect to: set advertise.{key} to host:port"
            )),
            Advertised::Configured(text) | Advertised::MaybeTls(text) if !is_host_port(text) => {
                bad(format!(
                    "advertise.{key} is {text:?}, which is not host:port"
                ))
            }
            _ => Ok(()),
        }
    }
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
