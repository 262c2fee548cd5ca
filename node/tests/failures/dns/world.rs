//! The cluster for the DNS tests: three regions of two nodes. As on real machines, each node has its own address
//! (127.1.REGION.NODE) and the same ports. Queries come from 127.2.REGION.9.

use super::asking::{data, exchange, question, with_edns};
use crate::support::cluster;
use crate::support::member::{ADMIN_TOKEN, Member, Settings, founders, free};
use crate::support::wait;
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use trust_dns_resolver::proto::op::Message;

/// Long, so that six SRV records don't fit into 512 bytes.
pub const ZONE: &str =
    "answers-by-udp-are-cut.where-the-name-of-a-zone-is-as-long-as-this.example.com";

/// The regions, in the order of their address octets.
pub const REGIONS: [&str; 3] = ["eu", "us", "ap"];

/// The timeout for a change to appear in responses. Detecting a killed node takes 1.5 s, plus an election if it led the
/// catalog, on a busy machine.
pub const SEEN_WITHIN: Duration = Duration::from_secs(30);

/// The rate limit per prefix, in responses per second. Only the flood test exceeds it.
pub const RATE: u32 = 300;

/// The cluster.
pub struct World {
    pub folder: PathBuf,
    settings: BTreeMap<String, Settings>,
    running: Mutex<BTreeMap<String, Member>>,
    /// Its client, worker and DNS ports.
    pub ports: [u16; 3],
}

/// A node's IP address.
pub fn ip(node: &str) -> Ipv4Addr {
    let (region, number) = node.split_once('-').expect("a node's name");
    Ipv4Addr::new(127, 1, place(region), number.parse().expect("a number"))
}

/// The source address of a region's clients.
pub fn home(region: &str) -> Ipv4Addr {
    Ipv4Addr::new(127, 2, place(region), 9)
}

fn place(region: &str) -> u8 {
    let place = REGIONS.iter().position(|one| *one == region);
    place.expect("a region") as u8 + 1
}

fn port() -> u16 {
    let free = free();
    free.rsplit_once(':')
        .expect("a port")
        .1
        .parse()
        .expect("a port")
}

impl World {
    /// The cluster of the DNS tests that are running. It ends with the last of them, because six idle nodes cost a quarter of a core.
    pub fn get() -> Arc<World> {
        static WORLD: parking_lot::Mutex<Weak<World>> = parking_lot::Mutex::new(Weak::new());
        let mut shared = WORLD.lock();
        shared.upgrade().unwrap_or_else(|| {
            let world = Arc::new(World::start());
            *shared = Arc::downgrade(&world);
            world
        })
    }

    fn start() -> World {
        let folder = cluster::folder();
        let ports = [port(), port(), port()];
        let names: Vec<(String, &str)> = REGIONS
            .iter()
            .flat_map(|region| (1..=2).map(move |number| (format!("{region}-{number}"), *region)))
            .collect();
        let list: Vec<(&str, &str)> = names
            .iter()
            .map(|(name, region)| (name.as_str(), *region))
            .collect();
        let at = |name: &str, port: u16| format!("{}:{port}", ip(name));
        let settings = founders(&folder, &list).into_iter().zip(&names);
        let settings = settings.map(|(settings, (name, _))| {
            let prefixes: BTreeMap<String, String> = REGIONS
                .iter()
                .map(|region| {
                    (
                        format!("127.2.{}.0/24", place(region)),
                        (*region).to_owned(),
                    )
                })
                .collect();
            let mut service = toml::Table::new();
            service.insert("contact".into(), "dns.admin@example.com".into());
            service.insert("listen".into(), at(name, ports[2]).into());
            service.insert("zone".into(), ZONE.into());
            service.insert("answers_per_second".into(), i64::from(RATE).into());
            service.insert(
                "name_servers".into(),
                vec![format!("eu-1.client.{ZONE}"), "ns.example.net".to_owned()].into(),
            );
            service.insert(
                "prefixes".into(),
                toml::Table::try_from(prefixes).expect("a table").into(),
            );
            let settings = settings
                .with("listen.client", at(name, ports[0]))
                .with("listen.worker", at(name, ports[1]))
                .with("dns_service", service);
            // One node advertises a name, which the others look up.
            let settings = match name.as_str() {
                "us-2" => {
                    let mut advertise = toml::Table::new();
                    let admin = settings.address("admin").replace("127.0.0.1", "localhost");
                    advertise.insert("admin".into(), admin.into());
                    settings.with("advertise", advertise)
                }
                _ => settings,
            };
            (name.clone(), settings)
        });
        let world = World {
            settings: settings.collect(),
            folder,
            running: Mutex::default(),
            ports,
        };
        for (name, _) in &names {
            world.start_node(name);
        }
        for member in world.running.lock().expect("no panic").values() {
            member.joins(ADMIN_TOKEN);
        }
        wait::until(
            2 * SEEN_WITHIN,
            "every node answers with all others",
            || {
                names
                    .iter()
                    .all(|(name, _)| world.all(name).len() == 6)
                    .then_some(())
            },
        );
        world
    }

    /// The nodes in the zone's SRV records, as the node `at` reports them.
    pub fn all(&self, at: &str) -> BTreeSet<String> {
        let question = with_edns(question(&format!("_pontoon-client._tcp.{ZONE}"), "SRV"));
        // A node that is just starting doesn't listen yet.
        let Some(answer) = exchange(self.dns(at), home("eu"), &question) else {
            return BTreeSet::new();
        };
        let said = Message::from_vec(&answer).expect("a message");
        let targets = said.answers.iter().filter_map(|record| {
            let data = record.data.to_string();
            let target = data.split(' ').nth(3)?.split('.').next()?;
            Some(target.to_owned())
        });
        targets.collect()
    }

    /// Starts a stopped node.
    pub fn start_node(&self, name: &str) {
        let mut running = self.running.lock().expect("no panic");
        let mut label = name.to_owned();
        while self.folder.join(format!("{label}.log")).exists() {
            label.push_str("-again");
        }
        running.insert(
            name.to_owned(),
            self.settings[name].start(&label, &self.folder),
        );
    }

    /// Signals a node, and waits for it to exit.
    pub fn end_node(&self, name: &str, signal: Signal) {
        let member = self.running.lock().expect("no panic").remove(name);
        let member = member.expect("it runs");
        member.process().signal(signal);
        // It keeps accepting clients until cached responses that name it have expired.
        member.process().wait(SEEN_WITHIN);
    }

    /// A node's DNS address.
    pub fn dns(&self, node: &str) -> SocketAddr {
        (ip(node), self.ports[2]).into()
    }

    /// A running node's admin port.
    pub fn admin(&self, node: &str) -> String {
        self.running.lock().expect("no panic")[node].admin.clone()
    }

    /// One sample of a running node's metrics.
    pub fn metrics(&self, node: &str, sample: &str) -> f64 {
        let running = self.running.lock().expect("no panic");
        let (_, page) = running[node].page("/metrics").expect("a page");
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(sample)?.trim().parse().ok());
        value.unwrap_or_else(|| panic!("{sample} is not in\n{page}"))
    }

    /// Sends a UDP query to a node from the address `from`.
    #[track_caller]
    pub fn ask(&self, node: &str, from: Ipv4Addr, name: &str, kind: &str) -> Message {
        let question = question(name, kind);
        let answer = exchange(self.dns(node), from, &question).expect("an answer");
        Message::from_vec(&answer).expect("a message")
    }

    /// The addresses that a client of a region gets.
    #[track_caller]
    pub fn addresses(&self, node: &str, region: &str, name: &str) -> BTreeSet<String> {
        data(&self.ask(node, home(region), name, "A"))
    }
}
