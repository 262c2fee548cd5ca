//! The emulated network of a development cluster: `--rtt`, `--loss` and `pontoon dev cut`.
//!
//! Delaying packets in the kernel needs privileges. So a proxy in this process listens on each node's advertised peer
//! and worker addresses, and forwards with the emulated delay to the node on 127.0.0.2. A client counts as being in the
//! region of the node that it calls.
//!
//! Without `--rtt` or `--loss`, only the cluster's own sidecars use the emulator, as their HTTP proxy, so that they can
//! be disconnected.

use super::Error;
use super::plan::{self, Node, REGIONS, Worker};
use parking_lot::Mutex;
use pontoon_net::{random, tasks};
use pontoon_netem::emulator::Emulator;
use pontoon_netem::seed::Seed;
use pontoon_netem::{Link, Links, Site};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// The emulated network conditions between two regions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Conditions {
    /// The round-trip time.
    pub(super) rtt: Duration,
    /// The fraction of packets that are lost, which delays all data behind them.
    pub(super) loss: f64,
}

/// Reads `1%` or `0.5%`.
pub(super) fn percent(text: &str) -> Result<f64, String> {
    let number = text
        .strip_suffix('%')
        .and_then(|number| number.parse::<f64>().ok());
    number
        .filter(|percent| (0.0..=50.0).contains(percent))
        .map(|percent| percent / 100.0)
        .ok_or_else(|| "expected a percentage from 0% to 50%, for example 1%".to_owned())
}

/// The proxy between all regions.
pub(super) struct EmulatedNetwork {
    emulator: Emulator,
    sites: BTreeMap<String, Site>,
    /// Whether the proxy listens on the nodes' advertised addresses.
    is_emulated: bool,
    /// The number of cuts in progress, by sidecar.
    cuts: Arc<Mutex<BTreeMap<Site, u32>>>,
    // The forwarding tasks, which stop when this is dropped.
    proxies: JoinSet<()>,
}

impl EmulatedNetwork {
    /// Starts the emulator. With a `way`, it listens on the advertised addresses of all nodes.
    pub(super) async fn begin(
        way: Option<Conditions>,
        nodes: &[Node],
        workers: &[Worker],
    ) -> Result<Self, Error> {
        let is_emulated = way.is_some();
        let way = way.unwrap_or_default();
        // Each proxied connection takes two descriptors.
        pontoon_net::descriptors::raise();
        let place = |region: &str| REGIONS.iter().position(|name| *name == region);
        let nodes_at = nodes.iter().enumerate();
        let nodes_at = nodes_at.map(|(n, node)| (&node.name, Site::Node(n), &node.region));
        let sidecars = workers.iter().enumerate();
        let sidecars = sidecars.map(|(n, one)| (&one.sidecar, Site::Sidecar(n), &one.region));
        let mut links = Links::default();
        let mut sites = BTreeMap::new();
        for (name, site, region) in nodes_at.chain(sidecars) {
            links.set_region(site, place(region).unwrap_or_default());
            sites.insert(name.clone(), site);
        }
        let link = Link {
            delay_ms: way.rtt.as_millis() as u64 / 2,
            loss: way.loss,
            ..Link::default()
        };
        for one in 0..REGIONS.len() {
            for other in (0..REGIONS.len()).filter(|other| *other != one) {
                links.set_between(one, other, link);
            }
        }
        let emulator = Emulator::new(links, Seed::new(u64::from_le_bytes(random::bytes())));
        // Also accept sidecars that the user starts.
        emulator.take_strangers();
        let mut proxies = JoinSet::new();
        for (number, node) in nodes.iter().enumerate().filter(|_| is_emulated) {
            for port in [node.listen.worker, node.listen.peer] {
                let near = plan::local(port);
                let target = plan::hidden(port);
                let to = Site::Node(number);
                let listening = emulator.listen(near, None, to, target, &mut proxies);
                let listening = listening.await;
                listening.map_err(|error| Error::new(format!("--rtt: {error}")))?;
            }
        }
        Ok(Self {
            emulator,
            sites,
            is_emulated,
            cuts: Arc::default(),
            proxies,
        })
    }

    /// The flags that send a sidecar's connections through the emulator.
    pub(super) async fn sidecar_flags(&mut self, sidecar: &str) -> Result<Vec<String>, Error> {
        let Some(site) = self.sites.get(sidecar).filter(|_| !self.is_emulated) else {
            return Ok(Vec::new());
        };
        // Without distance the links to all nodes are alike.
        let proxy = self
            .emulator
            .listen_as_proxy((*site, Site::Node(0)), &mut self.proxies)
            .await;
        let proxy =
            proxy.map_err(|error| Error::new(format!("the uplink of {sidecar}: {error}")))?;
        Ok(vec!["--proxy".to_owned(), format!("http://{proxy}")])
    }

    /// Stops all traffic between a sidecar and the nodes for a time. Cuts may overlap.
    pub(super) fn cut(&self, sidecar: &str, time: Duration) {
        let Some(&site) = self.sites.get(sidecar) else {
            return;
        };
        let emulator = self.emulator.clone();
        let cuts = Arc::clone(&self.cuts);
        let count = move |change: i32| {
            let mut cuts = cuts.lock();
            let count = cuts.entry(site).or_default();
            *count = count.saturating_add_signed(change);
            emulator.change(|links| {
                for other in links.sites(None) {
                    links.change(site, other, |link| link.cut = *count > 0);
                    links.change(other, site, |link| link.cut = *count > 0);
                }
            });
        };
        count(1);
        tasks::spawn(tasks::Kind::Worker, "dev cut", async move {
            tokio::time::sleep(time).await;
            count(-1);
        });
    }

    /// Registers a started process, so that its connections count as coming from its region.
    pub(super) fn started(&self, name: &str, pid: u32) {
        if let Some(site) = self.sites.get(name) {
            self.emulator.assign_process(pid, *site);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_read_in_percent() {
        assert_eq!(percent("1%"), Ok(0.01));
        assert_eq!(percent("0.5%"), Ok(0.005));
        for wrong in ["", "1", "%", "51%", "-1%", "NaN%"] {
            assert!(percent(wrong).is_err(), "{wrong}");
        }
    }
}
