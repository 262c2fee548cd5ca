//! Opens a tunnel on a link to the worker's sidecar: an idle one, or one that the sidecar dials now.
//!
//! On an idle link, a call immediately follows the *order* (the request for the tunnel), so it costs no round trip of its own
//! (K-CON-10). If that link is dead, only the sidecar can tell whether the call may be retried; the [`Keeper`] asks it. Some
//! orders wait for the sidecar's confirmation instead, which takes one round trip. A dial takes two or three.

use super::Upstream;
use super::keeper::Keeper;
use super::route::Reuse;
use crate::port::{DialFor, Resumable, WorkerLink};
use crate::timeouts;
use crate::tunnel::{CallKind, Destination, Transport, Tunnel, TunnelError};
use futures::FutureExt;
use futures::future::FusedFuture as _;
use pontoon_peer::relay::DeliveryState;
use pontoon_proto::connect::printable;
use pontoon_proto::id::WorkerId;
use pontoon_proto::link::Frame;
use pontoon_proto::worker::{OpenTunnel, PipelinedOpen};
use prost::Message as _;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A stream to a worker, with its keeper.
type Connected = (Transport, Keeper);

impl Upstream {
    /// Starts a tunnel for `order`. `dial` has the sidecar dial for an order, within `timeout`.
    pub(super) async fn connect<F>(
        self: &Arc<Self>,
        (destination, kind): (Destination, CallKind),
        mut order: OpenTunnel,
        (reuse, reason, timeout): (Reuse, DialFor, Duration),
        dial: impl FnOnce(OpenTunnel) -> F + Send,
    ) -> Result<Tunnel, TunnelError>
    where
        F: Future<Output = Result<Transport, TunnelError>> + Send,
    {
        kind.describe(&mut order);
        let dialing = self.pool.dialing(destination);
        let to = destination.worker_ref().ok_or(TunnelError::NotAttached)?;
        let worker = to.worker;
        let take_link = || (reuse != Reuse::Never).then(|| self.port.take_link(to, kind))?;
        // The wait and the dial are boxed, because a tunnel on an idle link does not need their memory.
        let await_turn = || {
            async move {
                let of_sidecar = self.dials.turn(worker, timeout).await?;
                Ok((of_sidecar, self.port.dial_permit(to, reason).await))
            }
            .boxed()
        };
        let mut idle = take_link();
        let mut turn = None;
        if idle.is_none() {
            let granted = await_turn().await?;
            // A link may have become idle during the wait.
            idle = take_link();
            turn = idle.is_none().then_some(granted);
        }
        let dial = |order| {
            async move {
                let (of_sidecar, of_node) = match turn {
                    Some(turn) => turn,
                    None => await_turn().await?,
                };
                let dial = pin!(self.over_new_link(order, dial));
                of_sidecar.run(of_node.run(dial)).await
            }
            .boxed()
        };
        let (transport, keeper) = match idle {
            None => dial(order).await?,
            Some(idle) => match idle.link.instance() {
                Some(instance)
                    if reuse == Reuse::Pipelined && !self.port.sidecars.is_late(worker) =>
                {
                    self.pipeline(idle, instance, order)
                }
                _ => self.race(worker, idle, order, dial).await?,
            },
        };
        self.run(dialing, kind, transport, keeper).await
    }

    /// Opens on an idle link without waiting for the response.
    fn pipeline(&self, idle: WorkerLink, instance: u64, mut order: OpenTunnel) -> Connected {
        let resumable = self.for_idle_link(&mut order);
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        order.pipelined = Some(PipelinedOpen { instance, number });
        let (transport, keeper) = Keeper::pipelined(resumable, idle, &order);
        let delivery = DeliveryState::pending(None);
        let transport = Transport {
            delivery,
            ..transport
        };
        (transport, keeper)
    }

    /// Registers a tunnel whose order needs no ticket.
    fn for_idle_link(&self, order: &mut OpenTunnel) -> Resumable {
        let resumable = self.port.resumable(order);
        order.ticket.clone_from(&order.resume);
        order.urls = vec![self.port.address().to_owned()];
        resumable
    }

    /// Opens on an idle link, and waits for the response. If that fails or takes long, dials as well; the first tunnel wins.
    async fn race<F>(
        &self,
        worker: WorkerId,
        link: WorkerLink,
        order: OpenTunnel,
        dial: impl FnOnce(OpenTunnel) -> F,
    ) -> Result<Connected, TunnelError>
    where
        F: Future<Output = Result<Connected, TunnelError>>,
    {
        let mut head_start =
            timeouts::OPEN_HEAD_START + 2 * link.link.round_trip().upper_estimate();
        if order.state.is_some() {
            head_start += pontoon_proto::connect::RESTORE_WAIT;
        }
        let mut open = pin!(self.over_idle_link(link, order.clone()).fuse());
        if let Ok(Some(opened)) = tokio::time::timeout(head_start, &mut open).await {
            return Ok(opened);
        }
        let is_silent = !open.is_terminated();
        let dialed = tokio::select! {
            biased;
            Some(opened) = &mut open, if is_silent => return Ok(opened),
            dialed = dial(order) => dialed,
        };
        // This node can't dial, but the link needs no further descriptor.
        if matches!(dialed, Err(TunnelError::Full))
            && !open.is_terminated()
            && let Ok(Some(opened)) = tokio::time::timeout(timeouts::FIRST_TUNNEL, open).await
        {
            return Ok(opened);
        }
        if is_silent {
            self.port.close_links(worker);
            self.port.metrics.spares.add("broken");
        }
        dialed
    }

    async fn over_idle_link(
        &self,
        mut idle: WorkerLink,
        mut order: OpenTunnel,
    ) -> Option<Connected> {
        let resumable = self.for_idle_link(&mut order);
        idle.link.settle();
        idle.link.send(&Frame::Open(order.encode_to_vec().into()));
        let response = idle.link.next().await;
        let result = match &response {
            Ok(Frame::Opened) => "adopted",
            Ok(Frame::Rejected(cause)) => {
                let cause = printable(&String::from_utf8_lossy(cause));
                tracing::info!(cause, "a sidecar rejected a tunnel on an idle link");
                "refused"
            }
            Ok(_) | Err(_) => "broken",
        };
        self.port.metrics.spares.add(result);
        matches!(response, Ok(Frame::Opened)).then(|| Keeper::start(resumable, idle))
    }

    async fn over_new_link<F>(
        &self,
        mut order: OpenTunnel,
        dial: impl FnOnce(OpenTunnel) -> F,
    ) -> Result<Connected, TunnelError>
    where
        F: Future<Output = Result<Transport, TunnelError>> + Send,
    {
        let resumable = self.port.resumable(&mut order);
        let dialed = pin!(dial(order));
        let transport = tokio::select! {
            biased;
            Ok(info) = resumable.secret.early_resume() => return Ok(Keeper::with_link(resumable, info)),
            transport = dialed => transport?,
        };
        let link = WorkerLink::new(transport, Duration::ZERO);
        Ok(Keeper::start(resumable, link))
    }
}
