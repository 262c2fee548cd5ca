//! The network emulator: a TCP proxy that applies latency, loss and partitions to the connections between sites (nodes,
//! sidecars and clients).
//!
//! ```text
//! accept -> find the dialer's site -> wait until the link is open, and for a round trip -> dial the target
//!        -> carry bytes both ways, with delays -> close
//! ```

use crate::owner::Owners;
use crate::seed::Seed;
use crate::{Links, Site};
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::socket::{self, TcpStream};
use pontoon_net::{clock, platform};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Maximum number of bytes of one read.
const CHUNK: usize = 16 << 10;

/// Maximum number of chunks in flight in one direction: 1 MiB, about as much as the buffers of two sockets hold.
const QUEUE: usize = 64;

/// The additional chunks for each millisecond of delay: 1 MiB, so that a connection can transfer 1 GB/s. A full queue
/// stops reading, as a full TCP window does.
const QUEUE_PER_MS: usize = 64;

/// How long the target may take to accept a connection.
const DIAL_WITHIN: Duration = Duration::from_secs(10);

/// Counters of the emulator.
#[derive(Debug, Default)]
pub struct Counters {
    /// Connections that reached their target.
    pub forwarded: AtomicU64,
    /// Connections that were rejected because their dialer belongs to no site.
    pub unknown: AtomicU64,
    /// Chunks and dials that a partition has held back.
    pub held: AtomicU64,

    /// Chunks that were delayed.
    pub delayed: AtomicU64,
    /// Chunks that went over a changed link.
    pub changed: AtomicU64,
}

/// A handle to the emulator, cheap to clone.
#[derive(Clone, Debug)]
pub struct Emulator(Arc<State>);

#[derive(Debug)]
struct State {
    links: watch::Sender<Links>,
    processes: Mutex<Vec<(u32, Site)>>,
    owners: Owners,
    addresses: Mutex<BTreeMap<IpAddr, Site>>,
    connections: Mutex<Vec<Weak<Connection>>>,
    /// Whether to accept connections from processes that belong to no site, as if from the target's site.
    accepts_unknown_processes: AtomicBool,
    counters: Counters,
    seed: Seed,
    numbers: AtomicU64,
}

/// A connection that is being forwarded.
#[derive(Debug)]
struct Connection {
    from: Site,
    to: Site,
    /// Set when it becomes half-open.
    lost: watch::Sender<bool>,
}

impl Emulator {
    /// Creates an emulator of these links.
    pub fn new(links: Links, seed: Seed) -> Self {
        Self(Arc::new(State {
            links: watch::channel(links).0,
            processes: Mutex::default(),
            owners: Owners::default(),
            addresses: Mutex::default(),
            connections: Mutex::default(),
            accepts_unknown_processes: AtomicBool::new(false),
            counters: Counters::default(),
            seed,
            numbers: AtomicU64::new(0),
        }))
    }

    /// Its counters.
    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// The current links.
    pub fn links(&self) -> Links {
        self.0.links.borrow().clone()
    }

    /// Changes the links, for existing connections as well.
    pub fn change(&self, change: impl FnOnce(&mut Links)) {
        self.0.links.send_modify(change);
    }

    /// Assigns a process to a site, in place of the site's former process.
    pub fn assign_process(&self, pid: u32, site: Site) {
        let mut processes = lock(&self.0.processes);
        processes.retain(|(_, other)| *other != site);
        processes.push((pid, site));
    }

    /// Accepts connections from processes that belong to no site, as if from the target's site. By default they are
    /// rejected.
    pub fn take_strangers(&self) {
        self.0
            .accepts_unknown_processes
            .store(true, Ordering::Relaxed);
    }

    /// Assigns an address to a site: connections from there are the site's.
    pub fn assign_address(&self, address: IpAddr, site: Site) {
        lock(&self.0.addresses).insert(address, site);
    }

    /// Number of connections that a site has.
    pub fn connections_of(&self, site: Site) -> usize {
        let connections = lock(&self.0.connections);
        let connections = connections.iter().filter_map(Weak::upgrade);
        connections
            .filter(|connection| connection.from == site || connection.to == site)
            .count()
    }

    /// Drops all further packets of the existing connections between two sites, and returns their number.
    pub fn half_open(&self, from: Site, to: Site) -> usize {
        let mut connections = lock(&self.0.connections);
        connections.retain(|connection| connection.strong_count() > 0);
        let mut count = 0;
        for connection in connections.iter().filter_map(Weak::upgrade) {
            let ends = (connection.from, connection.to);
            if ends != (from, to) && ends != (to, from) {
                continue;
            }
            count += 1;
            connection.lost.send_replace(true);
        }
        count
    }

    /// Listens at `near` for connections to `target`, which belongs to the site `to`. They count as coming from `from`,
    /// or if that is `None`, from the site of the process that dialed.
    pub async fn listen(
        &self,
        near: SocketAddr,
        from: Option<Site>,
        to: Site,
        target: SocketAddr,
        tasks: &mut JoinSet<()>,
    ) -> io::Result<()> {
        let listener = socket::listen("connections", &near.to_string()).await?;
        let emulator = self.clone();
        tasks.spawn(async move {
            let mut running = JoinSet::new();
            loop {
                let stream = accept(&listener, &mut running).await;
                let emulator = emulator.clone();
                running.spawn(async move {
                    let from = match from {
                        Some(from) => Some(from),
                        None => emulator.find_dialer(&stream).await.or_else(|| {
                            let near = emulator.0.accepts_unknown_processes.load(Ordering::Relaxed);
                            near.then_some(to)
                        }),
                    };
                    match from {
                        Some(from) => emulator.forward(stream, (from, to), target, b"").await,
                        None => drop(emulator.0.counters.unknown.fetch_add(1, RELAXED)),
                    }
                });
            }
        });
        Ok(())
    }

    /// Listens on loopback as an HTTP proxy, and returns its address. Each CONNECT to a loopback address uses the link between
    /// these two sites. Unlike [`Self::listen`], this leaves the targets' other clients alone.
    pub async fn listen_as_proxy(
        &self,
        sites: (Site, Site),
        tasks: &mut JoinSet<()>,
    ) -> io::Result<SocketAddr> {
        let listener = socket::listen("connections", "127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let emulator = self.clone();
        tasks.spawn(async move {
            let mut running = JoinSet::new();
            loop {
                let mut stream = accept(&listener, &mut running).await;
                let emulator = emulator.clone();
                running.spawn(async move {
                    if let Some(Some(target)) =
                        clock::within(DIAL_WITHIN, read_connect(&mut stream)).await
                    {
                        emulator
                            .forward(stream, sites, target, b"HTTP/1.1 200 OK\r\n\r\n")
                            .await;
                    }
                });
            }
        });
        Ok(address)
    }

    async fn find_dialer(&self, stream: &TcpStream) -> Option<Site> {
        let ends = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
        if let Some(site) = lock(&self.0.addresses).get(&ends.0.ip()) {
            return Some(*site);
        }
        let processes = || lock(&self.0.processes).clone();
        self.0.owners.find(ends.0, ends.1, processes).await
    }

    /// Connects `near` to `target`, and writes `greeting` to it before the target's first byte.
    async fn forward(
        &self,
        mut near: TcpStream,
        (from, to): (Site, Site),
        target: SocketAddr,
        greeting: &[u8],
    ) {
        self.wait_until_open(from, to).await;
        self.wait_until_open(to, from).await;
        let links = self.links();
        let round_trip = links.of(from, to).delay_ms + links.of(to, from).delay_ms;
        if round_trip > 0 {
            tokio::time::sleep(Duration::from_millis(round_trip)).await;
        }
        // When nothing listens there, the dialer sees its connection closed.
        let Ok(far) = socket::dial(&target.to_string(), DIAL_WITHIN).await else {
            return;
        };
        if near.write_all(greeting).await.is_err() {
            return;
        }
        self.0.counters.forwarded.fetch_add(1, RELAXED);
        let connection = Arc::new(Connection {
            from,
            to,
            lost: Default::default(),
        });
        self.register(&connection);
        let (Ok(mut near), Ok(mut far)) = (near.into_os(), far.into_os()) else {
            return;
        };

        let (near_in, near_out) = near.split();
        let (far_in, far_out) = far.split();
        let both = async {
            tokio::join!(
                self.forward_direction(near_in, far_out, (from, to)),
                self.forward_direction(far_in, near_out, (to, from)),
            )
        };
        let mut lost = connection.lost.subscribe();
        tokio::select! {
            _ = both => return,
            _ = lost.wait_for(|lost| *lost) => {}
        }
        // Without the filter, this machine's kernel would go on acknowledging, and no TCP timeout could notice the fault.
        // Recent kernels allow it only for root.
        for socket in [&near, &far] {
            let _or_denied = platform::drop_packets(socket);
        }
        std::future::pending().await
    }

    fn register(&self, connection: &Arc<Connection>) {
        let mut connections = lock(&self.0.connections);
        // Closed connections are removed only occasionally, because that scans the whole list.
        if connections.len() % 256 == 255 {
            connections.retain(|connection| connection.strong_count() > 0);
        }
        connections.push(Arc::downgrade(connection));
    }

    /// Waits until a direction is not partitioned.
    async fn wait_until_open(&self, from: Site, to: Site) {
        let mut links = self.0.links.subscribe();
        if links.borrow_and_update().of(from, to).cut {
            self.0.counters.held.fetch_add(1, RELAXED);
            // The sender lives as long as this handle.
            let _ = links.wait_for(|links| !links.of(from, to).cut).await;
        }
    }

    /// Forwards one direction until it ends. If writing fails, the other direction notices at its next read.
    async fn forward_direction(
        &self,
        input: impl AsyncRead + Unpin,
        output: impl AsyncWrite + Unpin,
        (from, to): (Site, Site),
    ) {
        let way_ms = self.links().of(from, to).delay_ms as usize;
        let (send, receive) = mpsc::channel(QUEUE + QUEUE_PER_MS * way_ms);

        tokio::join!(
            self.read(input, send, (from, to)),
            self.write(receive, output, (from, to)),
        );
    }

    /// Reads chunks, and computes when each is due at the other end.
    async fn read(
        &self,
        mut input: impl AsyncRead + Unpin,
        send: mpsc::Sender<(Instant, Bytes)>,
        (from, to): (Site, Site),
    ) {
        let mut seed = self.0.seed.fork(self.0.numbers.fetch_add(1, RELAXED));
        let mut links = self.0.links.subscribe();
        let look = |links: &Links| (links.of(from, to), links.is_changed(from, to));
        let (mut link, mut is_changed) = look(&links.borrow_and_update());
        let mut free = clock::now();
        let mut last = clock::now();
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK);
            let read = tokio::select! {
                read = input.read_buf(&mut chunk) => read,
                () = send.closed() => return,
            };
            let ended = !matches!(read, Ok(1..));
            if links.has_changed().unwrap_or(false) {
                (link, is_changed) = look(&links.borrow_and_update());
            }
            if is_changed {
                self.0.counters.changed.fetch_add(1, RELAXED);
            }
            let now = clock::now();
            free = free.max(now) + link.transmission_time(chunk.len());
            // TCP keeps the order: no chunk overtakes a late one.
            last = last.max(free + link.latency(&mut seed));
            if last > now {
                self.0.counters.delayed.fetch_add(1, RELAXED);
            }
            // An empty chunk marks the end.
            if send.send((last, chunk.freeze())).await.is_err() || ended {
                return;
            }
        }
    }

    /// Writes each chunk when it is due.
    async fn write(
        &self,
        mut receive: mpsc::Receiver<(Instant, Bytes)>,
        mut output: impl AsyncWrite + Unpin,
        (from, to): (Site, Site),
    ) {
        while let Some((due, chunk)) = receive.recv().await {
            // A timer would round up to the next millisecond.
            if due > clock::now() {
                tokio::time::sleep_until(due).await;
            }
            self.wait_until_open(from, to).await;

            if chunk.is_empty() {
                output.shutdown().await.ok();
                return;
            }
            if output.write_all(&chunk).await.is_err() {
                return;
            }
        }
    }
}

/// The next connection of a listener. Also removes finished tasks.
async fn accept(listener: &socket::TcpListener, running: &mut JoinSet<()>) -> TcpStream {
    loop {
        while running.try_join_next().is_some() {}
        if let Ok((stream, _)) = listener.accept().await {
            return stream;
        }
        // Out of descriptors: the pause keeps the loop from spinning.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Reads a CONNECT request, and returns its target if that is on loopback. The client sends nothing more before the response.
async fn read_connect(stream: &mut TcpStream) -> Option<SocketAddr> {
    let mut request = Vec::with_capacity(256);
    while !request.ends_with(b"\r\n\r\n") {
        if request.len() > CHUNK || stream.read_buf(&mut request).await.ok()? == 0 {
            return None;
        }
    }
    let (target, _) = std::str::from_utf8(&request)
        .ok()?
        .strip_prefix("CONNECT ")?
        .split_once(' ')?;
    target
        .parse()
        .ok()
        .filter(|target: &SocketAddr| target.ip().is_loopback())
}

const RELAXED: Ordering = Ordering::Relaxed;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
