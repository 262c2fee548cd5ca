//! Serves idle links: connections to nodes that carry no tunnel yet, or no longer. Each waits for the node's request to open a
//! tunnel on it, which is validated like a request on a control stream. Only then does the sidecar connect to the worker. Data
//! that follows the request waits in the socket.

use super::dial::{self, Dialed, FirstLink, TunnelRequest};
use super::links::NodeLink;
use crate::incarnation::WorkerIncarnation;
use crate::stateless::calls;
use bytes::Bytes;
use futures::FutureExt;
use pontoon_net::tasks;
use pontoon_proto::link::{Frame, Violation};
use pontoon_proto::worker::OpenTunnel;
use prost::Message as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How often an idle link checks whether a keepalive is due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How long an idle link outlives its worker, plus two round trips.
const LINGER: Duration = Duration::from_secs(1);

/// Serves the idle links of a worker until it is dead.
pub(crate) async fn run(incarnation: Arc<WorkerIncarnation>) {
    while let Some(links) = incarnation
        .ended
        .run_until_cancelled(incarnation.links.released())
        .await
    {
        for link in links {
            let serve = serve(Arc::clone(&incarnation), link);
            tasks::spawn(tasks::Kind::Worker, "sidecar-link", serve);
        }
    }
}

async fn serve(incarnation: Arc<WorkerIncarnation>, mut idle: NodeLink) {
    let counted = incarnation.counters.spares_open.enter();
    let reported = idle.support;
    let mut support = incarnation.worker.support.subscribe();
    let order = async {
        tokio::select! {
            biased;
            // The node replaces the link, and the new CONNECT has the current properties.
            _ = support.wait_for(|now| *now != reported) => Err(io::Error::other("the worker's protocol has changed")),
            order = next_order(&mut idle) => order,
        }
    };
    let open = match incarnation.ended.run_until_cancelled(order).await {
        Some(Ok(open)) => open,
        Some(Err(error)) => return tracing::debug!(%error, "an idle link has ended"),
        None => {
            drop(counted);
            // A call may be in transit. The rejection tells its node that it can go to another worker (C-SCH-3).
            if let Ok(Ok(_)) = timeout(
                LINGER + 2 * idle.link.round_trip().upper_estimate(),
                next_order(&mut idle),
            )
            .await
            {
                reject(idle, "the worker is dead").await;
            }
            return;
        }
    };
    drop(counted);
    let order = match incarnation.addressed(&open) {
        Ok(id) => TunnelRequest::new(&incarnation, id, &open),
        Err(cause) => return reject(idle, cause).await,
    };
    let carried = match open.lease {
        Some(lease) => match calls::admit(&incarnation, lease.id) {
            Some(admitted) => {
                admitted
                    .run_tunnel(&order, join(&incarnation, &order, idle).boxed())
                    .await
            }
            None => return reject(idle, "the lease has expired").await,
        },
        None => match incarnation.admit(order.id, &open) {
            Ok(Some(admitted)) => incarnation
                .run_tunnel(admitted, &order, join(&incarnation, &order, idle).boxed())
                .await
                .map_err(|error| error.to_string()),
            Ok(None) => return reject(idle, "the secret is in use").await,
            Err(cause) => return reject(idle, cause).await,
        },
    };
    if let Err(cause) = carried {
        tracing::info!(session = %order.id, cause, "a tunnel on an idle link was not opened");
    }
}

async fn next_order(idle: &mut NodeLink) -> io::Result<OpenTunnel> {
    loop {
        match timeout(CHECK_INTERVAL, idle.link.next()).await {
            Ok(Ok(Frame::Open(order))) => return Ok(OpenTunnel::decode(order)?),
            Ok(Ok(_)) => return Err(Violation("an unexpected frame").into()),
            Ok(Err(error)) => return Err(error),
            Err(_) => idle.link.keep_alive()?,
        }
    }
}

/// Connects to the worker, and confirms the tunnel.
async fn join<'a>(
    incarnation: &'a WorkerIncarnation,
    order: &TunnelRequest,
    mut idle: NodeLink,
) -> Result<Dialed<'a>, String> {
    let prepare = async {
        let secret = order.secret.ok_or(dial::NO_SECRET)?;
        let registration = incarnation.links.register(secret, &order.urls)?;
        Ok::<_, String>((registration, dial::dial_worker(incarnation, order).await?))
    };
    let (registration, worker) = match prepare.await {
        Ok(prepared) => prepared,
        Err(cause) => {
            reject(idle, &cause).await;
            return Err(cause);
        }
    };
    // If the node has died since its request, no client knows the session, and its slot can be freed soon (H-15).
    if idle.link.is_closed_by_peer() {
        return Err("the node has closed the link".to_owned());
    }
    let id = order
        .pipelined
        .map(|number| (registration.secret.issuer, number));
    let rejection = if order
        .slot
        .is_some_and(|slot| !incarnation.offer(order.id, slot))
    {
        Some("the session has ended")
    } else {
        id.filter(|id| !incarnation.links.pipelined.lock().begin(*id))
            .map(|_| "the node has cancelled the tunnel")
    };
    if let Some(cause) = rejection {
        drop((registration, worker));
        reject(idle, cause).await;
        return Err(cause.to_owned());
    }
    idle.link.send(&Frame::RoundTrip(idle.link.round_trip()));
    idle.link.send(&Frame::Opened);
    let link = FirstLink::Confirmed(Box::new(idle));
    Ok(Dialed {
        registration,
        link,
        worker,
    })
}

async fn reject(mut idle: NodeLink, cause: &str) {
    let cause = Bytes::copy_from_slice(cause.as_bytes());
    idle.link.send(&Frame::Rejected(cause));
    let _or_closed = timeout(CHECK_INTERVAL, idle.link.flush()).await;
}
