//! Detects the failure of a network path to a node with one ping a second, however many tunnels use it.
//!
//! The oldest tunnel of a path is its monitor: a NAT that loses its table spares only newer connections. If the monitor's ping is
//! late, all other links of the path ping too, and each decides for itself.

use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::link::Handle;
use pontoon_proto::id::NodeId;
use pontoon_proto::link::RoundTrip;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time between two probes of all links of a path. When all break together, each in turn is the monitor.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The address that was dialed, and the entry node.
pub(crate) type PathId = (Arc<str>, NodeId);

/// The tunnels with a working link, by path.
#[derive(Default)]
pub(crate) struct Paths(Mutex<BTreeMap<PathId, Path>>);

#[derive(Default)]
struct Path {
    /// The oldest is first.
    tunnels: BTreeMap<u64, Handle>,
    last: u64,
    probed: Option<Instant>,
}

/// A tunnel's membership in a path. Dropping it leaves the path.
pub(crate) struct Member<'a> {
    paths: &'a Paths,
    id: PathId,
    number: u64,
}

impl Paths {
    pub(crate) fn join(&self, id: PathId, tunnel: &Handle) -> Member<'_> {
        let mut paths = self.0.lock();
        let path = paths.entry(id.clone()).or_default();
        if path.tunnels.is_empty() {
            tunnel.make_monitor();
        }
        path.last += 1;
        path.tunnels.insert(path.last, tunnel.clone());
        Member {
            paths: self,
            id,
            number: path.last,
        }
    }
}

impl Member<'_> {
    /// If this tunnel is the monitor, makes the path's other links send a ping.
    pub(crate) fn probe_others(&self, round_trip: RoundTrip) {
        let mut paths = self.paths.0.lock();
        let Some(path) = paths.get_mut(&self.id) else {
            return;
        };
        let is_due = path.probed.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        if is_due && path.tunnels.keys().next() == Some(&self.number) {
            path.probed = Some(clock::now());
            let others = path.tunnels.values().skip(1);
            others.for_each(|tunnel| tunnel.probe(round_trip));
        }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut paths = self.paths.0.lock();
        let Some(Path { tunnels, .. }) = paths.get_mut(&self.id) else {
            return;
        };
        let removed = tunnels.remove(&self.number);
        removed.iter().for_each(Handle::relieve_monitor);
        match tunnels.first_key_value() {
            Some((first, next)) if *first > self.number => next.make_monitor(),
            Some(_) => {}
            None => drop(paths.remove(&self.id)),
        }
    }
}
