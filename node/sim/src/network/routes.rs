//! Decides whether a simulated packet gets from one machine to another (partitions, firewalls), and how long it takes.

use super::TcpConnection;
use crate::millis;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The latency between two machines. It is the resolution of tokio's timers.
const LATENCY: Duration = millis(1);

/// How a firewall treats new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Firewall {
    /// They pass.
    Allow,
    /// They get no response.
    Drop,
    /// They are refused.
    Reject,
}

/// An amount of TCP traffic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of segments.
    pub segments: u64,
    /// Their payload.
    pub bytes: u64,
}

#[derive(Default)]
pub(super) struct Routes {
    pub(super) crossing: Traffic,
    machines: BTreeMap<IpAddr, Interface>,
    /// By regions.
    pub(super) latencies: BTreeMap<(String, String), Duration>,
    pub(super) partitions: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) small_packets_only: BTreeSet<(IpAddr, IpAddr)>,
    pub(super) firewalls: BTreeMap<(Option<IpAddr>, SocketAddr), Firewall>,
    pub(super) digest: u64,
    /// See [`super::Network::observe_connections`].
    pub(super) observer: Option<Arc<dyn Fn(TcpConnection) + Send + Sync>>,
}

/// The state of one machine.
#[derive(Default)]
pub(super) struct Interface {
    region: String,
    pub(super) off: bool,
    pub(super) isolated: bool,
    pub(super) delay: Duration,
}

impl Routes {
    pub(super) fn add_machine(&mut self, region: &str) -> IpAddr {
        let ip = Ipv4Addr::from_bits(0x0a00_0001 + self.machines.len() as u32).into();
        self.machines.insert(
            ip,
            Interface {
                region: region.into(),
                ..Interface::default()
            },
        );
        ip
    }

    pub(super) fn machine(&mut self, ip: IpAddr) -> &mut Interface {
        self.machines
            .get_mut(&ip)
            .expect("the address of a machine")
    }

    pub(super) fn passes(&self, from: IpAddr, to: IpAddr) -> bool {
        let is_up = |ip| {
            self.machines
                .get(&ip)
                .is_some_and(|one| !one.off && (from == to || !one.isolated))
        };
        is_up(from) && is_up(to) && !self.partitions.contains(&(from, to))
    }

    /// Whether the path takes a packet with this much data.
    pub(super) fn fits(&self, from: IpAddr, to: IpAddr, bytes: usize) -> bool {
        bytes <= 1400 || !self.small_packets_only.contains(&(from, to))
    }

    pub(super) fn latency(&self, from: IpAddr, to: IpAddr) -> Duration {
        match (self.machines.get(&from), self.machines.get(&to)) {
            (Some(one), Some(other)) if from != to => {
                let mut latencies = self.latencies.iter();
                let set = latencies.find(|((a, b), _)| *a == one.region && *b == other.region);
                set.map_or(LATENCY, |(_, latency)| *latency) + one.delay + other.delay
            }
            _ => Duration::ZERO,
        }
    }

    pub(super) fn firewall(&self, from: IpAddr, to: SocketAddr) -> Firewall {
        let rule = |from| self.firewalls.get(&(from, to)).copied();
        rule(Some(from)).or(rule(None)).unwrap_or(Firewall::Allow)
    }

    pub(super) fn heal(&mut self) {
        self.partitions.clear();
        self.firewalls.clear();
        self.small_packets_only.clear();
        for machine in self.machines.values_mut() {
            machine.isolated = false;
            machine.delay = Duration::ZERO;
        }
    }

    pub(super) fn count(&mut self, machines: [IpAddr; 2], bytes: usize) {
        let [one, other] = machines.map(|ip| self.machines.get(&ip).map(|machine| &machine.region));
        if one != other {
            self.crossing.segments += 1;
            self.crossing.bytes += bytes as u64;
        }
    }

    /// Adds numbers to the digest, with the prime of FNV-1a.
    pub(super) fn record(&mut self, values: [u64; 3]) {
        for value in values {
            self.digest = (self.digest ^ value).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
