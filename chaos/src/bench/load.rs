//! The load generator of the write benchmarks: clients that open sessions in Pontoon, or put keys into etcd or NATS. Each
//! writes, waits for the acknowledgement, records the latency, and writes again.

use crate::cluster::directory::{Directory, Version};
use crate::cluster::{etcd, nats};
use crate::error::Error;
use bytes::Bytes;
use pontoon_net::clock::{self, Instant};
use pontoon_proto::id::RequestId;
use std::time::Duration;
use tokio::task::JoinSet;

/// The value that is written to other systems: 256 bytes, about the size of an open.
const VALUE: Bytes = Bytes::from_static(&[b'v'; 256]);

/// Delay after a failed write, so that a cluster that rejects writes isn't retried in a hot loop.
const AFTER_ERROR: Duration = Duration::from_millis(10);

/// A connection to one node; clones share it.
#[derive(Clone, Debug)]
pub enum Writer {
    /// Opens sessions in Pontoon.
    Pontoon(Directory, Version),
    /// Puts values under new keys in etcd.
    Etcd(etcd::Client),
    /// Puts values under new keys in NATS.
    Nats(nats::Client),
}

impl Writer {
    /// Writes once, and returns when the write is durable. For Pontoon, returns the session that was opened.
    pub async fn write(&mut self) -> Result<Option<RequestId>, Error> {
        match self {
            Writer::Pontoon(directory, version) => directory.open(*version).await.map(Some),
            Writer::Etcd(client) => client.put(random_key(), VALUE).await.map(|()| None),
            Writer::Nats(client) => client.put(&random_key(), &VALUE).await.map(|()| None),
        }
    }
}

/// A client that writes through each node in turn.
#[derive(Debug)]
pub struct Client {
    nodes: Vec<Writer>,
    turn: usize,
    /// Whether each session is ended right after its open.
    end: bool,
    /// The sessions that were acknowledged and not ended.
    pub opened: Vec<RequestId>,
}

impl Client {
    /// Creates a client that writes through these nodes, beginning with number `turn`.
    pub fn new(nodes: Vec<Writer>, turn: usize) -> Self {
        Self {
            nodes,
            turn,
            end: false,
            opened: Vec::new(),
        }
    }

    /// Makes the client end each session right after its open.
    pub fn ending_sessions(self) -> Self {
        Self { end: true, ..self }
    }

    async fn write(&mut self) -> Result<(), Error> {
        let turn = self.turn % self.nodes.len();
        self.turn = turn + 1;
        let writer = &mut self.nodes[turn];
        match (writer.write().await?, writer) {
            (Some(id), Writer::Pontoon(directory, _)) if self.end => directory.end(id).await?,
            (Some(id), _) => self.opened.push(id),
            (None, _) => {}
        }
        Ok(())
    }
}

fn random_key() -> String {
    format!("{:032x}", u128::from_le_bytes(pontoon_net::random::bytes()))
}

/// The writes during one span.
#[derive(Debug, Default)]
pub struct Writes {
    /// Sorted latencies of the acknowledged writes, in microseconds.
    pub latencies_us: Vec<u32>,
    /// Number of writes that were rejected or got no response.
    pub errors: u64,
    /// The first error.
    pub error: Option<String>,
}

impl Writes {
    fn add(&mut self, other: Writes) {
        self.latencies_us.extend(other.latencies_us);
        self.errors += other.errors;
        self.error = self.error.take().or(other.error);
    }
}

/// Runs the clients until `until`, and counts the writes after `from`; earlier ones are a warm-up. Returns the clients in any
/// order.
pub async fn closed_loop(
    clients: Vec<Client>,
    from: Instant,
    until: Instant,
) -> Result<(Vec<Client>, Writes), Error> {
    let mut running = JoinSet::new();
    for client in clients {
        running.spawn(one(client, from, until));
    }
    let mut back = Vec::new();
    let mut all = Writes::default();
    while let Some(ended) = running.join_next().await {
        let (client, seen) = ended.map_err(|error| Error(error.to_string()))?;
        back.push(client);
        all.add(seen);
    }
    all.latencies_us.sort_unstable();
    Ok((back, all))
}

async fn one(mut client: Client, from: Instant, until: Instant) -> (Client, Writes) {
    let mut seen = Writes::default();
    let mut began = clock::now();
    while began < until {
        let outcome = client.write().await;
        let ended = clock::now();
        match outcome {
            Ok(()) if from <= ended && ended < until => {
                let took = ended.duration_since(began).as_micros();
                seen.latencies_us
                    .push(u32::try_from(took).unwrap_or(u32::MAX));
            }
            Ok(()) => {}
            Err(error) => {
                seen.errors += 1;
                seen.error.get_or_insert(error.0);
                tokio::time::sleep(AFTER_ERROR).await;
            }
        }
        began = clock::now();
    }
    (client, seen)
}
