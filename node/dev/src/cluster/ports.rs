//! Chooses the ports of a development cluster, reusing those of the last run if they are still free.

use super::Error;
use super::plan::{self, DEFAULT_PORTS, Node, Ports, Size, Worker};
use super::saved::Saved;
use pontoon_net::ports::{Ports as Free, RANGE};
use pontoon_net::{clock, socket};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long to wait for ports that are in use. A process that has just exited or is being spawned may hold them
/// briefly.
const FREED_WITHIN: Duration = Duration::from_millis(250);

/// How new ports are chosen: the value of `--ports`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// The default ports for the first node, and for the first node of each other region if they are free. Any free ones for the rest.
    Default,
    /// Any free ports.
    Auto,
    /// Free ports from this range.
    From(RangeInclusive<u16>),
}

impl FromStr for Choice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = || {
            let (from, to) = text.split_once('-')?;
            let from = from.parse().ok()?;
            let to = to.parse().ok()?;
            (0 < from && from < to).then_some(Self::From(from..=to))
        };
        match text {
            "default" => Ok(Self::Default),
            "auto" => Ok(Self::Auto),
            _ => range()
                .ok_or_else(|| "use default, auto, or a range such as 20000-20099".to_owned()),
        }
    }
}

/// Chooses every listener as `choice` says; ports of the last start are kept where they are still free.
pub(super) async fn choose(
    size: Size,
    choice: &Choice,
    saved: &Saved,
) -> Result<(Vec<Node>, Vec<Worker>), Error> {
    let (auto, range) = match choice {
        Choice::Default => (false, RANGE),
        Choice::Auto => (true, RANGE),
        Choice::From(range) => (true, range.clone()),
    };
    // Saved ports must be within a given range, which a firewall may enforce. 0 is a port missing from older saved
    // state.
    let fits = |port: u16| port == 0 || !matches!(choice, Choice::From(_)) || range.contains(&port);
    let until = clock::now() + FREED_WITHIN;
    let mut free = Free::within(range.clone());
    let of_nodes = saved.nodes.values().flat_map(|ports| ports.all());
    let of_nodes = of_nodes.map(|(_, port)| port);
    for port in of_nodes.chain(saved.workers.values().copied()) {
        free.keep(port);
    }
    let mut take = || free.take().map_err(|error| Error::new(error.to_string()));
    let mut nodes = Vec::new();
    for (name, region) in plan::node_names(size) {
        let saved = saved.nodes.get(&name);
        let all_fit = |ports: &&Ports| ports.all().into_iter().all(|(_, port)| fits(port));
        let wanted = match saved.filter(all_fit) {
            Some(ports) => Some(*ports),
            None if auto => None,
            None => Ports::default_of(&name),
        };
        let listen = match wanted {
            Some(mut ports) => match check(&name, ports, until).await {
                Ok(()) => {
                    // Assign the ports that older saved state lacks.
                    for port in [&mut ports.client_tls, &mut ports.dns] {
                        if *port == 0 {
                            *port = take()?;
                        }
                    }
                    ports
                }
                Err(error) if ports == DEFAULT_PORTS && !auto => return Err(error),
                Err(_) => Ports::take(&mut take)?,
            },
            None => Ports::take(&mut take)?,
        };
        nodes.push(Node {
            name,
            region,
            listen,
        });
    }
    let mut workers = Vec::new();
    for (name, region) in plan::worker_names(size) {
        let port = match saved.workers.get(&name) {
            Some(port) if fits(*port) && is_free(&name, *port, until).await.is_ok() => *port,
            _ => take()?,
        };
        workers.push(Worker {
            sidecar: plan::sidecar_name(&name),
            name,
            region,
            address: plan::local(port),
        });
    }
    Ok((nodes, workers))
}

async fn check(name: &str, ports: Ports, until: Instant) -> Result<(), Error> {
    for (what, port) in ports.all() {
        is_free(&format!("{what} of {name}"), port, until).await?;
    }
    Ok(())
}

/// Succeeds if the port is free for both TCP and UDP, or becomes free before `until`.
async fn is_free(what: &str, port: u16, until: Instant) -> Result<(), Error> {
    let address = plan::local(port).to_string();
    let bind = async || {
        drop(socket::listen(what, &address).await?);
        socket::bind_udp(what, &address).await.map(drop)
    };
    let mut free = bind().await;
    while free.is_err() && clock::now() < until {
        sleep(Duration::from_millis(10)).await;
        free = bind().await;
    }
    free.map_err(|error| {
        Error::new(format!(
            "{error} (another `pontoon dev` may be running; `pontoon dev --ports auto` picks free ports)"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    const SIZE: Size = Size {
        nodes_per_region: 1,
        workers_per_region: 2,
        slots: 1,
    };

    /// A separate range for each test, because tests run concurrently.
    fn own(number: u16) -> Choice {
        let from = 12_000 + 500 * number;
        Choice::From(from..=from + 499)
    }

    /// Binds a port with retries: a child that another test spawns holds copies of all sockets until it execs.
    async fn listen(port: u16) -> socket::TcpListener {
        let address = plan::local(port).to_string();
        let mut taken = socket::listen("a test", &address).await;
        for _ in 0..10_000 {
            if taken.is_err() {
                tokio::task::yield_now().await;
                taken = socket::listen("a test", &address).await;
            }
        }
        taken.unwrap()
    }

    #[test]
    fn first_node_of_each_region_has_its_own_default_ports() {
        let size = Size {
            nodes_per_region: 2,
            ..SIZE
        };
        let names = plan::node_names(size);
        let defaults = names.iter().filter_map(|(name, _)| Ports::default_of(name));
        let clients: Vec<u16> = defaults.clone().map(|ports| ports.client).collect();
        assert_eq!(clients, [10081, 10181, 10281]);
        let all: BTreeSet<u16> = defaults
            .flat_map(Ports::all)
            .map(|(_, port)| port)
            .collect();
        assert_eq!(all.len(), 3 * 7);
    }

    #[tokio::test]
    async fn all_ports_are_different_and_the_same_at_the_next_start() {
        let mut saved = Saved::new(SIZE);
        let (nodes, workers) = choose(SIZE, &own(0), &saved).await.unwrap();
        let mut ports: BTreeSet<_> = nodes
            .iter()
            .flat_map(|node| node.listen.all())
            .map(|(_, port)| port)
            .collect();
        ports.extend(workers.iter().map(|worker| worker.address.port()));
        assert_eq!(ports.len(), 3 * 7 + 6);
        saved.remember_ports(&nodes, &workers);
        assert_eq!(
            choose(SIZE, &own(0), &saved).await.unwrap(),
            (nodes, workers)
        );
    }

    #[tokio::test]
    async fn a_port_of_the_last_start_that_is_taken_now_is_replaced() {
        let mut saved = Saved::new(SIZE);
        let (nodes, workers) = choose(SIZE, &own(1), &saved).await.unwrap();
        saved.remember_ports(&nodes, &workers);
        let _taken = listen(nodes[1].listen.ops).await;
        let (again, _) = choose(SIZE, &own(1), &saved).await.unwrap();
        assert_eq!(again[0], nodes[0]);
        assert_ne!(again[1].listen.ops, nodes[1].listen.ops);
    }

    #[tokio::test(start_paused = true)]
    async fn saved_port_that_is_released_soon_is_kept() {
        pontoon_testing::advance_time_when_idle();
        let mut saved = Saved::new(SIZE);
        let choice = own(3);
        let (nodes, workers) = choose(SIZE, &choice, &saved).await.unwrap();
        saved.remember_ports(&nodes, &workers);
        let held = listen(nodes[0].listen.ops).await;
        let again = choose(SIZE, &choice, &saved);
        let (again, ()) = tokio::join!(again, async { drop(held) });
        assert_eq!(again.unwrap(), (nodes, workers));
    }

    #[tokio::test]
    async fn older_saved_state_gets_only_its_missing_ports() {
        let mut saved = Saved::new(SIZE);
        let (nodes, workers) = choose(SIZE, &own(2), &saved).await.unwrap();
        saved.remember_ports(&nodes, &workers);
        for ports in saved.nodes.values_mut() {
            ports.client_tls = 0;
            ports.dns = 0;
        }
        let (again, _) = choose(SIZE, &own(2), &saved).await.unwrap();
        let mut all = BTreeSet::new();
        for (node, before) in again.iter().zip(&nodes) {
            let new = node.listen;
            let old = before.listen;
            assert_eq!((new.client, new.ops), (old.client, old.ops));
            all.extend(new.all().map(|(_, port)| port));
        }
        assert_eq!(all.len(), 3 * 7);
        assert!(!all.contains(&0));
    }

    #[tokio::test]
    async fn port_conflict_names_the_listener_and_the_fix() {
        let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
        let ports = Ports {
            admin: listener.local_addr().unwrap().port(),
            ..Ports::take(|| Ok::<_, ()>(0)).unwrap()
        };
        let error = check("us-east-1", ports, clock::now())
            .await
            .unwrap_err()
            .to_string();
        for text in [
            &format!(":{}", ports.admin),
            "the admin API of us-east-1",
            "--ports auto",
        ] {
            assert!(error.contains(text), "{error}");
        }
    }

    #[tokio::test]
    async fn all_ports_are_from_the_range_that_is_given() {
        let choice: Choice = "23000-23063".parse().unwrap();
        let (nodes, workers) = choose(SIZE, &choice, &Saved::new(SIZE)).await.unwrap();
        let listeners = nodes.iter().flat_map(|node| node.listen.all());
        let mut ports: Vec<u16> = listeners.map(|(_, port)| port).collect();
        ports.extend(workers.iter().map(|worker| worker.address.port()));
        assert!(
            ports.iter().all(|port| (23_000..=23_063).contains(port)),
            "{ports:?}"
        );
        let mut saved = Saved::new(SIZE);
        saved.remember_ports(&nodes, &workers);
        let other: Choice = "23100-23126".parse().unwrap();
        let (nodes, workers) = choose(SIZE, &other, &saved).await.unwrap();
        assert!(nodes.iter().all(|node| node.listen.client >= 23_100));
        assert!(workers.iter().all(|worker| worker.address.port() >= 23_100));
        for wrong in ["", "some", "5-4", "0-9", "7-7", "1-70000", "-5", "1-2-3"] {
            assert!(wrong.parse::<Choice>().is_err(), "{wrong}");
        }
    }
}
