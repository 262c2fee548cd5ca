//! Serves the requests that a retired process forwards for one of its client connections.

use super::{Active, Connection};
use crate::call::exchange::body::Source;
use crate::call::exchange::responder::{Forwarded, Responder};
use crate::call::{self, forwarded_head};
use crate::listen::Throttle;
use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{Request, Version};
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{channel, clock, http2};
use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::time::timeout;

/// Serves `socket` until the retired process closes it.
pub(super) fn serve(active: &Active, number: u64, socket: OwnedFd) {
    let registry = &active.registry;
    let Some(connection) = registry.connections.lock().adopted.get(&number).cloned() else {
        return;
    };
    let counted = active.cx.reload.forwarders.enter();
    let cores = active.cores.clone();
    let active = active.clone();
    cores.spawn("forwarded requests", async move {
        active.cx.reload.admits_forwarded.cancelled().await;
        if let Ok(stream) = channel::stream(socket)
            && let Ok(mut h2) = http2::local_server().handshake(stream).await
        {
            let mut throttle = Throttle::new(Arc::clone(&connection.wasted_calls));
            while let Some(Ok((request, respond))) = h2.accept().await {
                start_call(&active, &connection, request, respond);
                let rest = throttle.rest(clock::now);
                if !rest.is_zero() {
                    let _open = timeout(rest, poll_fn(|cx| h2.poll_closed(cx))).await;
                }
            }
        }
        drop(counted);
    });
}

/// A malformed request's stream is dropped, which resets it.
fn start_call(
    active: &Active,
    connection: &Arc<Connection>,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
) {
    let (forwarded, stream) = request.into_parts();
    let Some((parts, is_upgrade)) = forwarded_head::decode(&forwarded) else {
        return;
    };
    let cx = &active.cx;
    let (body, upgraded) = if is_upgrade {
        (Source::Buffered(Bytes::new(), None), Some(stream))
    } else {
        (Source::H2(stream), None)
    };
    let responder = if parts.version == Version::HTTP_2 {
        Responder::H2(respond)
    } else {
        let cx = Arc::clone(cx);
        let connection = Arc::clone(connection);
        Responder::Forwarded(Box::new(Forwarded {
            respond,
            upgraded,
            is_pinned: Box::new(move || {
                connection
                    .is_retired_and_pinned()
                    .unwrap_or_else(|| connection.is_pinned(&cx))
            }),
        }))
    };
    cx.counters.calls_total.add();
    let call = call::serve(
        Arc::clone(cx),
        Arc::clone(connection),
        active.draining.clone(),
        Request::from_parts(parts, body),
        responder,
    );
    tasks::spawn_boxed(Kind::Worker, "call", call);
    // The call may change the connection's status.
    connection.sweep_soon.notify_one();
}
