//! Changes the addresses or the function domain in the text of a node's configuration, and keeps its comments and other settings. Pure.

use crate::init::config::public_listener;
use pontoon_net::discovery::is_label;
use pontoon_schema::node_config::{Raw, host_of};
use std::net::{IpAddr, SocketAddr};
use toml_edit::{DocumentMut, Item, TableLike, Value};

/// The new addresses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change {
    pub(super) public_ip: IpAddr,
    pub(super) private_ip: Option<IpAddr>,
    /// The new address of the DNS server.
    pub(super) dns: Option<SocketAddr>,
}

/// `config` is the parsed `text`. An error is the reason why it can't be changed.
pub(super) fn apply(text: &str, config: &Raw, change: &Change) -> Result<String, String> {
    let mut file = parse(text)?;
    let listen = &config.listen;
    let public = |port| SocketAddr::new(change.public_ip, port).to_string();
    if listen.client_tls.ip().is_loopback() && !change.public_ip.is_loopback() {
        return Err("the node accepts TLS clients only on loopback: set listen.client_tls and listen.worker to [::]:PORT".to_owned());
    }
    let name = cluster_name(config);
    if let Some(name) = name.as_ref().filter(|_| config.cluster.host.is_none()) {
        set(&mut file, "cluster", "host", name);
    }
    let advertise = &config.advertise;
    for (key, old, listener) in [
        ("client", &advertise.client, listen.client_tls),
        ("worker", &advertise.worker, listen.worker),
    ] {
        let port = old
            .as_ref()
            .and_then(|old| old.rsplit_once(':')?.1.parse().ok());
        set(
            &mut file,
            "advertise",
            key,
            &public(port.unwrap_or(listener.port())),
        );
    }
    if let Some((listener, advertised)) = peer_addresses(config, change) {
        set(&mut file, "listen", "peer", &listener.to_string());
        if listener.to_string() != advertised || advertise.peer.is_some() {
            set(&mut file, "advertise", "peer", &advertised);
        }
        if let Some(member) = own_member(&mut file, &config.name) {
            replace(member, "peer", &advertised);
        }
    }
    if let Some(address) = change.dns {
        let name = config.dns_service.zone.clone().or(name);
        let zone = name.ok_or("--serve-dns needs the cluster's DNS name: set it as `host` under [cluster] in node.toml")?;
        set(&mut file, "dns_service", "listen", &address.to_string());
        set(&mut file, "dns_service", "zone", &zone);
    }
    Ok(file.to_string())
}

pub(super) fn set_function_domain(
    text: &str,
    config: &Raw,
    domain: &str,
) -> Result<String, String> {
    let own = config.advertise.client.as_deref().and_then(host_of);
    let is_child = |host: &String| {
        host.split_once('.')
            .is_some_and(|(_, parent)| parent == domain)
    };
    if let Some(host) = config.cluster_host().into_iter().chain(own).find(is_child) {
        return Err(format!(
            "{host} would then be the host of a function: use a domain that hosts nothing else, such as apps.{domain}"
        ));
    }
    let mut file = parse(text)?;
    set(&mut file, "clients", "function_domain", domain);
    Ok(file.to_string())
}

fn parse(text: &str) -> Result<DocumentMut, &'static str> {
    text.parse().map_err(|_| "node.toml is not valid TOML")
}

/// The name by which clients know the cluster. For a single server, that may also be a name without a dot.
fn cluster_name(config: &Raw) -> Option<String> {
    let own = config.advertise.client.as_deref().and_then(host_of);
    let is_name = |host: &String| {
        is_label(host)
            && host != "localhost"
            && config.cluster.members.len() == 1
            && !config.cluster.join
    };
    config.cluster_host().or(own.filter(is_name))
}

/// The peer port's new listener and advertised address. `None` if other machines reach it at an address that stays.
fn peer_addresses(config: &Raw, change: &Change) -> Option<(SocketAddr, String)> {
    let listener = config.listen.peer;
    if let Some(ip) = change.private_ip {
        let private = SocketAddr::new(ip, listener.port());
        return Some((private, private.to_string()));
    }
    let public = SocketAddr::new(change.public_ip, listener.port());
    let host = |address: &Option<String>| address.as_deref().and_then(host_of);
    if listener.ip().is_loopback() {
        Some((public_listener(public), public.to_string()))
    } else {
        let is_public = host(&config.advertise.peer)
            .is_some_and(|peer| Some(peer) == host(&config.advertise.client));
        is_public.then(|| (listener, public.to_string()))
    }
}

fn set(file: &mut DocumentMut, table: &str, key: &str, value: &str) {
    if let Some(table) = file
        .entry(table)
        .or_insert_with(toml_edit::table)
        .as_table_like_mut()
    {
        replace(table, key, value);
    }
}

fn replace(table: &mut dyn TableLike, key: &str, text: &str) {
    match table.get_mut(key).and_then(Item::as_value_mut) {
        Some(old) if old.as_str() == Some(text) => {}
        Some(old) => {
            let mut new = Value::from(text);
            *new.decor_mut() = old.decor().clone();
            *old = new;
        }
        None => _ = table.insert(key, toml_edit::value(text)),
    }
}

/// The node's entry in `cluster.members`, which is a list of inline tables or an array of tables.
fn own_member<'a>(file: &'a mut DocumentMut, name: &str) -> Option<&'a mut dyn TableLike> {
    let members: Vec<&mut dyn TableLike> = match file.get_mut("cluster")?.get_mut("members")? {
        Item::ArrayOfTables(tables) => tables.iter_mut().map(|table| table as _).collect(),
        Item::Value(Value::Array(values)) => {
            let tables = values.iter_mut().filter_map(Value::as_inline_table_mut);
            tables.map(|table| table as _).collect()
        }
        _ => return None,
    };
    members
        .into_iter()
        .find(|member| member.get("name").and_then(Item::as_str) == Some(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: &str = r#"name = "node-1"
region = "eu"
data_dir = "/d"

[cluster]
name = "main"
join_token_file = "/t"
members = [
    { name = "node-1", peer = "127.0.0.1:7000", region = "eu" },
]

[listen]
client_tls = "[::]:443"
# Above.
peer = "127.0.0.1:7000" # Beside.

[advertise]
client = "gw.example.com:443"
worker = "gw.example.com:10086"
"#;

    fn grow(
        text: &str,
        public: &str,
        private: Option<&str>,
        dns: Option<&str>,
    ) -> Result<String, String> {
        let change = Change {
            public_ip: public.parse().unwrap(),
            private_ip: private.map(|ip| ip.parse().unwrap()),
            dns: dns.map(|address| address.parse().unwrap()),
        };
        apply(text, &toml::from_str(text).unwrap(), &change)
    }

    #[test]
    fn o_ini_4b_function_domain_must_not_capture_the_servers_own_name() {
        let set = |domain| set_function_domain(SERVER, &toml::from_str(SERVER).unwrap(), domain);
        assert!(set("example.com").unwrap_err().contains("apps.example.com"));
        assert!(set("gw.example.com").is_ok());
    }

    /// Proves O-INI-4b.
    #[test]
    fn function_domain_is_set_in_any_form_of_its_table() {
        for text in [
            SERVER.to_owned(),
            format!("{SERVER}[clients]\ninstaller = true\n"),
            format!("{SERVER}[clients]\nfunction_domain = 'old.test' # Links.\n"),
            format!("clients.installer = true\n{SERVER}"),
            format!("clients = {{ installer = true }}\n{SERVER}"),
        ] {
            let changed =
                set_function_domain(&text, &toml::from_str(&text).unwrap(), "apps.test").unwrap();
            let clients = toml::from_str::<Raw>(&changed).unwrap().clients;
            assert_eq!(
                clients.function_domain.as_deref(),
                Some("apps.test"),
                "{changed}"
            );
            assert_eq!(clients.installer, text.contains("installer"), "{changed}");
            assert_eq!(
                changed.matches('#').count(),
                text.matches('#').count(),
                "{changed}"
            );
        }
    }

    #[test]
    fn o_ini_4_addresses_change_and_everything_else_stays() {
        let grown = grow(SERVER, "192.0.2.1", None, Some("10.0.0.1:53")).unwrap();
        let expected = SERVER
            .replace("\"gw.example.com:", "\"192.0.2.1:")
            .replace("\"127.0.0.1:7000\" #", "\"[::]:7000\" #")
            .replace("127.0.0.1:7000", "192.0.2.1:7000")
            .replace("\n]\n", "\n]\nhost = \"gw.example.com\"\n")
            + "peer = \"192.0.2.1:7000\"\n\n[dns_service]\nlisten = \"10.0.0.1:53\"\nzone = \"gw.example.com\"\n";
        assert_eq!(grown, expected);
        assert_eq!(grow(&grown, "192.0.2.1", None, None).unwrap(), grown);
        let moved = grow(&grown, "2001:db8::1", None, None).unwrap();
        assert_eq!(moved, grown.replace("192.0.2.1", "[2001:db8::1]"));
    }

    #[test]
    fn o_ini_4_private_peer_address_is_used_or_kept() {
        let inline = "members = [\n    { name = \"node-1\", peer = \"127.0.0.1:7000\", region = \"eu\" },\n]";
        let tables = SERVER.replace(
            inline,
            "[[cluster.members]]\nname = 'node-1'\nregion = 'eu'\npeer = '127.0.0.1:7000'",
        );
        let private = SERVER.replace("127.0.0.1", "10.0.0.1");
        for (text, flag) in [
            (SERVER, Some("10.0.0.1")),
            (&tables, Some("10.0.0.1")),
            (&private, None),
        ] {
            let config: Raw =
                toml::from_str(&grow(text, "192.0.2.1", flag, None).unwrap()).unwrap();
            assert_eq!(config.listen.peer.to_string(), "10.0.0.1:7000");
            assert_eq!(config.cluster.members[0].peer, "10.0.0.1:7000");
            assert_eq!(config.advertise.peer, None);
            assert_eq!(config.cluster.host.as_deref(), Some("gw.example.com"));
        }
    }

    #[test]
    fn server_without_a_name_or_a_public_listener_is_explained() {
        let unnamed = SERVER.replace("gw.example.com", "192.0.2.1");
        assert!(grow(&unnamed, "192.0.2.1", None, None).is_ok());
        let error = grow(&unnamed, "192.0.2.1", None, Some("10.0.0.1:53")).unwrap_err();
        assert!(error.contains("DNS name"), "{error}");
        let error = grow(
            &SERVER.replace("[::]", "127.0.0.1"),
            "192.0.2.1",
            None,
            None,
        )
        .unwrap_err();
        assert!(error.contains("listen.client_tls"), "{error}");
    }
}
