//! `TunnelSet`, a connection pool for one worker: gives a call a stream on an existing tunnel if one has capacity, and
//! otherwise has another tunnel dialed.

use crate::tunnel::{CallKind, Tunnel, TunnelError, WorkerStream};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::link::Backlog;
use std::sync::atomic::AtomicUsize;
use tokio::time::Instant;

/// The maximum number of shared tunnels without calls that a connection keeps besides the newest. More were dialed for a peak
/// that is over.
const IDLE_MAX: usize = 8;

/// The maximum number of HTTP/1.1 tunnels that a connection keeps; browsers use six. A further one closes after its exchange.
const EXCLUSIVE_MAX: usize = 64;

/// The number of shared tunnels up to which a call gets another one rather than wait behind the data of other calls.
const UNCONGESTED_MAX: usize = 32;

/// The users of a set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// One client connection in one session. Its calls share each HTTP/2 tunnel.
    Connection,
    /// All clients of this node, on all cores. Only gRPC calls share tunnels: a web server may close a whole connection for
    /// one client's request. Other calls take a tunnel out of the set, and return it with [`TunnelSet::release`].
    Node,
}

/// The tunnels to one worker.
pub struct TunnelSet {
    scope: Scope,
    tunnels: Mutex<Tunnels>,
    /// The worker's last known limit of concurrent HTTP/2 streams.
    stream_limit: AtomicUsize,
    /// Held during the dial of a shared tunnel, into which all waiting calls may fit. Has the time of the last failed
    /// dial. A cancelled dial doesn't count: on a full uplink, one short deadline would put all waiting calls behind a download.
    dialing: tokio::sync::Mutex<Option<Instant>>,
}

/// Both lists have the newest last.
#[derive(Default)]
struct Tunnels {
    /// Tunnels for concurrent calls.
    shared: Vec<Tunnel>,
    /// Tunnels for one call at a time.
    exclusive: Vec<Tunnel>,
}

impl TunnelSet {
    /// An empty set.
    pub fn new(scope: Scope) -> Self {
        Self {
            scope,
            tunnels: Mutex::default(),
            stream_limit: AtomicUsize::new(usize::MAX),
            dialing: tokio::sync::Mutex::default(),
        }
    }

    /// A stream for one call, and its tunnel: one of the set if it has capacity, otherwise a new one from `dial`.
    pub async fn stream<F>(
        &self,
        kind: CallKind,
        dial: impl FnOnce() -> F,
    ) -> Result<(Tunnel, WorkerStream), TunnelError>
    where
        F: Future<Output = Result<Tunnel, TunnelError>>,
    {
        if let Some(found) = self.shared_stream(kind, false) {
            return Ok(found);
        }
        while let Some(tunnel) = self.idle_tunnel(kind) {
            // A further tunnel would make the call wait: for a dial, or behind this one if the worker serves one connection at a time.
            tunnel.move_here().await;
            if let Some(stream) = tunnel.stream(kind, &self.stream_limit).await {
                return Ok((tunnel, stream));
            }
        }
        // Boxed, because most calls don't need its memory.
        Box::pin(async move {
            let mut turn = None;
            if self.expects_shared(kind) {
                let queued_at = clock::now();
                let failed_at = turn.insert(self.dialing.lock().await);
                // If each waiting call dialed after a failure, their timeouts would add up.
                let may_wait = failed_at.is_some_and(|at| at > queued_at);
                if let Some(found) = self.shared_stream(kind, may_wait) {
                    return Ok(found);
                }
            }
            // If the previous dial found an HTTP/1.1 worker, all other calls dial concurrently.
            let mut turn = turn.filter(|_| self.expects_shared(kind));
            match dial().await {
                Ok(tunnel) => self.add(kind, tunnel).await,
                Err(error) => {
                    if let Some(failed_at) = turn.as_deref_mut() {
                        *failed_at = Some(clock::now());
                    }
                    // A call may have ended meanwhile.
                    self.shared_stream(kind, true).ok_or(error)
                }
            }
        })
        .await
    }

    /// Takes a stream from a new tunnel, and then lets other calls use the tunnel.
    pub async fn add(
        &self,
        kind: CallKind,
        tunnel: Tunnel,
    ) -> Result<(Tunnel, WorkerStream), TunnelError> {
        let stream = tunnel.stream(kind, &self.stream_limit).await;
        if self.scope == Scope::Connection || kind == CallKind::Grpc {
            self.insert(tunnel.clone());
        }
        Ok((tunnel, stream.ok_or(TunnelError::Closed)?))
    }

    /// Adds a tunnel for later calls.
    pub fn insert(&self, tunnel: Tunnel) {
        let mut tunnels = self.tunnels.lock();
        if tunnel.supports(CallKind::Grpc) {
            tunnels.shared.push(tunnel);
        } else if tunnels.exclusive.len() < EXCLUSIVE_MAX {
            tunnels.exclusive.push(tunnel);
        }
    }

    /// Returns the tunnel of a call that has ended, in [`Scope::Node`].
    pub(super) fn release(&self, kind: CallKind, tunnel: Tunnel) {
        if kind != CallKind::Grpc && tunnel.supports(kind) && !tunnel.state.is_closed() {
            self.tunnels.lock().exclusive.push(tunnel);
        }
    }

    /// Adds a shared tunnel for this core, unless there is one or a dial is in flight.
    pub(super) async fn add_local(&self, dial: impl Future<Output = Result<Tunnel, TunnelError>>) {
        let Ok(mut failed_at) = self.dialing.try_lock() else {
            return;
        };
        if self.tunnels.lock().shared.iter().any(Tunnel::is_local) {
            return;
        }
        match dial.await {
            Ok(tunnel) => self.insert(tunnel),
            Err(_) => *failed_at = Some(clock::now()),
        }
    }

    /// Empties the set. Tunnels that the caller drops close after their last call.
    pub fn drain(&self) -> impl Iterator<Item = Tunnel> + use<> {
        let tunnels = std::mem::take(&mut *self.tunnels.lock());
        tunnels.exclusive.into_iter().chain(tunnels.shared)
    }

    fn may_share(&self, kind: CallKind) -> bool {
        match kind {
            CallKind::Grpc => true,
            CallKind::Duplex | CallKind::Plain => self.scope == Scope::Connection,
            CallKind::Upgrade => false,
        }
    }

    /// Whether a new tunnel for this call will probably be shared: the worker is not known to need HTTP/1.1.
    fn expects_shared(&self, kind: CallKind) -> bool {
        let is_exclusive = || {
            let tunnels = self.tunnels.lock();
            let mut all = tunnels.exclusive.iter().chain(&tunnels.shared);
            all.any(|one| !kind.uses_http2(one.state.protocol))
        };
        self.may_share(kind) && (kind == CallKind::Grpc || !is_exclusive())
    }

    /// The positions of these tunnels in the order of preference: newest first, and in [`Scope::Node`] those of this core first.
    fn by_preference<'a>(&self, tunnels: &'a [Tunnel]) -> impl Iterator<Item = usize> + use<'a> {
        let any_core = self.scope == Scope::Connection;
        let is_near = move |at: &usize| any_core || tunnels[*at].is_local();
        let all = (0..tunnels.len()).rev();
        all.clone()
            .filter(is_near)
            .chain(all.filter(move |at| !is_near(at)))
    }

    /// The evidence that a call would wait on this tunnel. One client's calls may share the bandwidth of a link, as they do that
    /// of their own connection.
    fn backlog(&self, tunnel: &Tunnel) -> Backlog {
        match self.scope {
            _ if tunnel.state.is_congested() => Backlog::Current,
            Scope::Connection => Backlog::None,
            Scope::Node => tunnel.state.backlog(),
        }
    }

    /// A stream on the shared tunnel with the least backlog. A current one is accepted only with `may_wait`, or at [`UNCONGESTED_MAX`].
    fn shared_stream(&self, kind: CallKind, may_wait: bool) -> Option<(Tunnel, WorkerStream)> {
        if !self.may_share(kind) {
            return None;
        }
        let shared = &mut self.tunnels.lock().shared;
        let try_stream = |tunnel: &Tunnel, accepted: Backlog| {
            if self.backlog(tunnel) > accepted {
                return None;
            }
            let stream = tunnel
                .supports(kind)
                .then(|| tunnel.live_h2_stream(kind, &self.stream_limit))??;
            Some((tunnel.clone(), stream))
        };
        let preferred = self.by_preference(shared).next()?;
        if let Some(found) = try_stream(&shared[preferred], Backlog::None) {
            return Some(found);
        }
        let mut idle = 0;
        shared.retain(|tunnel| {
            let is_live = tunnel.is_live();
            let is_surplus =
                is_live && self.scope == Scope::Connection && !tunnel.state.is_active();
            idle += usize::from(is_surplus);
            is_live && !(is_surplus && idle > IDLE_MAX)
        });
        let accepted: &[Backlog] = if may_wait || shared.len() >= UNCONGESTED_MAX {
            &[Backlog::None, Backlog::Recent, Backlog::Current]
        } else {
            &[Backlog::None, Backlog::Recent]
        };
        accepted.iter().find_map(|accepted| {
            self.by_preference(shared)
                .find_map(|at| try_stream(&shared[at], *accepted))
        })
    }

    /// An exclusive tunnel that no call uses.
    fn idle_tunnel(&self, kind: CallKind) -> Option<Tunnel> {
        if kind == CallKind::Grpc || (kind == CallKind::Upgrade && self.scope == Scope::Node) {
            return None;
        }
        let exclusive = &mut self.tunnels.lock().exclusive;
        let found = self
            .by_preference(exclusive)
            .find(|at| exclusive[*at].supports(kind) && exclusive[*at].is_live());
        let Some(at) = found else {
            exclusive.retain(|tunnel| !tunnel.state.is_closed());
            return None;
        };
        Some(match self.scope {
            Scope::Connection => exclusive[at].clone(),
            Scope::Node => exclusive.remove(at),
        })
    }
}
