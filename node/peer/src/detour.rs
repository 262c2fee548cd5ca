//! Carries a connection between two nodes through a third one, the *intermediate*. [`super::route`] decides when.
//!
//! ```text
//! node ══ Relay (gRPC) ══ intermediate ══ TCP ══ peer port
//! ```
//!
//! The intermediate only copies bytes, so TLS and the join token are checked end to end. A detour runs on the connection of its
//! own class, so that relayed tunnels never delay Raft. If it dies silently, the keepalive of the connection inside closes it.

use super::link::DIAL_MAX;
use super::{Class, Peers};
use crate::relay::{self, Frames, NotRelayed, RelayWindow, Relayed};
use pontoon_net::{socket, tasks};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::NodeStatus;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The largest round trip for which a detour's window is sized. That makes 1,024 frames: usually 16 MiB, and at most 64 MiB.
const WINDOW_ROUND_TRIP_MAX: Duration = Duration::from_millis(15);

impl Peers {
    /// Connects to the peer port of `to` through `via`.
    pub(super) async fn open_detour(
        self,
        via: NodeId,
        to: NodeId,
        class: Class,
    ) -> Result<Relayed, String> {
        let window = self.detour_window(via, class == Class::Relay);
        let request = pb::RelayOpen {
            detour_to: u64::from(to.0),
            ..pb::RelayOpen::default()
        };
        let send = move |request, frames| {
            self.relay_on(class, via, request, frames, crate::relay::RELAY_OPEN)
        };
        relay::open(send, request, window).await.map_err(
            |(NotRelayed::Rejected(cause)
             | NotRelayed::Unreachable(cause)
             | NotRelayed::Unresponsive(cause))| {
                format!("the detour through node {via} failed: {cause}")
            },
        )
    }

    /// The intermediate's side: dials the requested node, and copies bytes until one side closes or `stop` is cancelled.
    pub(super) async fn forward_detour(
        &self,
        catalog: &Catalog,
        request: pb::RelayOpen,
        frames: Frames,
        stop: CancellationToken,
    ) -> Frames {
        // The address table also has the initial members, before the catalog does.
        let member = |number: u64| {
            let node = NodeId(u32::try_from(number).ok()?);
            let is_removed = catalog
                .node(node)
                .is_some_and(|known| known.status == NodeStatus::Removed);
            let peer = self.0.addresses.load().get(&node).cloned();
            Some((
                node,
                peer.filter(|_| !is_removed && node != self.at().node)?,
            ))
        };
        let from = request.envelope.and_then(|envelope| member(envelope.node));
        let (dialed, window) = match from.zip(member(request.detour_to)) {
            Some(((from, _), (_, to))) => {
                let dialed = socket::dial_wan(&to.address, DIAL_MAX).await;
                (
                    dialed.map_err(|error| format!("it cannot connect to {}: {error}", to.address)),
                    self.detour_window(from, request.window > RelayWindow::over(None).frames()),
                )
            }
            None => (
                Err("it carries detours only between members".to_owned()),
                RelayWindow::over(None),
            ),
        };
        let windows = (request.window, window);
        match dialed {
            Ok(socket) => relay::answer(frames, Ok(socket), windows, |mut socket, relayed| {
                tasks::spawn(tasks::Kind::Worker, "detour", async move {
                    relay::forward(&mut socket, relayed, &stop).await;
                });
            }),
            Err(cause) => relay::answer(frames, Err::<(), _>(&*cause), windows, |(), _| ()),
        }
    }

    /// Only a detour that carries tunnels gets more than the default window, because that takes from the node's budget.
    fn detour_window(&self, node: NodeId, carries_tunnels: bool) -> RelayWindow {
        let rtt = self.rtt(node).filter(|_| carries_tunnels);
        RelayWindow::over(rtt.map(|rtt| rtt.min(WINDOW_ROUND_TRIP_MAX)))
    }
}
