//! DNS over TCP (RFC 7766). A connection can send many length-prefixed queries, and gets the responses in order.

use super::Shared;
use super::answer::Transport;
use super::rate;
use parking_lot::Mutex;
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tasks::{self, Kind};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

/// Maximum number of connections. Each uses about 12 KiB, 6 MB in total.
const CONNECTIONS_MAX: u32 = 512;

/// Maximum number of connections per IPv4 /24 or IPv6 /56, so that one source can't take them all.
const SOURCE_MAX: u32 = 64;

/// The timeout for an idle connection, and for reading or writing one message. RFC 7766 6.2.3 recommends seconds.
const IDLE: Duration = Duration::from_secs(10);

/// The size limit of a query, as for UDP.
const QUERY_MAX: u16 = 4_096;

/// The delay after a failed accept, which is most likely caused by a lack of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// Accepts and serves connections. Never returns.
pub(super) async fn serve(listener: TcpListener, shared: Arc<Shared>) {
    let connections: Arc<Connections> = Arc::default();
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the DNS port");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let Some(permit) = Connections::admit(&connections, rate::prefix(from.ip())) else {
            shared.counters.connections_refused.add();
            continue;
        };
        let shared = shared.clone();
        drop(tasks::spawn(Kind::Worker, "DNS connection", async move {
            let _counted = shared.counters.connections.enter();
            // Client disconnects are not worth logging.
            let _ = answer_all(stream, from, &shared).await;
            drop(permit);
        }));
    }
}

async fn answer_all(stream: TcpStream, from: SocketAddr, shared: &Shared) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(usize::from(QUERY_MAX), stream);
    let mut question = Vec::new();
    loop {
        let length = timeout(IDLE, stream.read_u16()).await??;
        if length > QUERY_MAX {
            return Ok(());
        }
        question.resize(usize::from(length), 0);
        timeout(IDLE, stream.read_exact(&mut question)).await??;
        // Closing the connection keeps the client from waiting for a response to a dropped message.
        let Some(answer) = shared.answer(&question, from, Transport::Tcp) else {
            return Ok(());
        };
        // Responses are already limited to this length.
        let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
        let mut framed = Vec::with_capacity(answer.len() + 2);
        framed.extend_from_slice(&length.to_be_bytes());
        framed.extend_from_slice(&answer);
        timeout(IDLE, stream.write_all(&framed)).await??;
    }
}

/// The number of open connections of each source.
#[derive(Debug, Default)]
struct Connections(Mutex<BTreeMap<u64, u32>>);

impl Connections {
    /// Registers a connection from `source`. Returns `None` if a limit is reached.
    fn admit(connections: &Arc<Connections>, source: u64) -> Option<Permit> {
        let mut open = connections.0.lock();
        let all: u32 = open.values().sum();
        let own = open.get(&source).copied().unwrap_or(0);
        if all >= CONNECTIONS_MAX || own >= SOURCE_MAX {
            return None;
        }
        open.insert(source, own + 1);
        Some(Permit {
            connections: connections.clone(),
            source,
        })
    }
}

/// Counts as one open connection until dropped.
#[derive(Debug)]
struct Permit {
    connections: Arc<Connections>,
    source: u64,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.connections.0.lock();
        match open.get_mut(&self.source) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(open.remove(&self.source)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_source_and_in_total() {
        let connections: Arc<Connections> = Arc::default();
        let mut held = Vec::new();
        for source in 0..20 {
            for _ in 0..SOURCE_MAX {
                held.extend(Connections::admit(&connections, source));
            }
            assert!(Connections::admit(&connections, source).is_none());
        }
        assert_eq!(held.len(), CONNECTIONS_MAX as usize);
        held.truncate(1);
        assert_eq!(connections.0.lock().len(), 1);
        assert!(Connections::admit(&connections, 19).is_some());
        held.clear();
        assert!(connections.0.lock().is_empty());
    }
}
