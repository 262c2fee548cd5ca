//! Handles the nodes' requests to open or resume a tunnel, or to dial an idle link or a probe: validates each one, dials, and
//! reports failures to the node.

use super::dial::{self, Dialed, TunnelRequest};
use super::slots::Fence;
use crate::incarnation::{Admitted, Reply, WorkerIncarnation, message};
use crate::saves::Restore;
use crate::stateless::calls;
use pontoon_proto::id::RequestId;

use futures::future::BoxFuture;
use pontoon_net::tasks;
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::sidecar_message::Message;
use pontoon_proto::worker::{DialFailed, OpenTunnel};
use std::sync::Arc;

/// The reason why a session's tunnel was not opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("a call of the slot's previous session is still in flight")]
    Busy,
    #[error("--on-end or --save has not finished for an earlier session")]
    Releasing,
    #[error("--restore has not finished")]
    Restoring,
    #[error("--restore has failed")]
    RestoreFailed,
    #[error("{0}")]
    Failed(String),
}

impl WorkerIncarnation {
    fn try_open(self: &Arc<Self>, open: &OpenTunnel, reply: &Reply) -> Result<(), &'static str> {
        let id = self.addressed(open)?;
        let order = TunnelRequest::new(self, id, open);
        if open.probe {
            self.probe(order);
            return Ok(());
        }
        if open.idle_link {
            self.dial_idle_link(order);
            return Ok(());
        }
        if open.credits > 0 {
            let lease = open.lease.ok_or("the request for credits has no lease")?;
            calls::handle_credit_request(self, lease.id, open.clone());
            return Ok(());
        }
        let Some(admitted) = self.admit(id, open)? else {
            return Ok(());
        };
        let incarnation = Arc::clone(self);
        let reply = reply.clone();
        let index = open.binding_index;
        tasks::spawn(tasks::Kind::Worker, "sidecar-tunnel", async move {
            let up = Box::pin(dial::dial(&incarnation, &order));
            if let Err(error) = incarnation.run_tunnel(admitted, &order, up).await {
                let releasing = matches!(error, OpenError::Releasing);
                let restoring = matches!(error, OpenError::Restoring);
                let restore_failed = matches!(error, OpenError::RestoreFailed);
                let cause = error.to_string();
                if !releasing && !restoring && !restore_failed {
                    incarnation.counters.dials_failed.add();
                    tracing::warn!(session = %order.id, cause, "cannot open a tunnel");
                }
                let failed = DialFailed {
                    request_id: order.id.to_bytes().to_vec().into(),
                    binding_index: index,
                    busy: !matches!(error, OpenError::Failed(_)),
                    releasing,
                    restoring,
                    restore_failed,
                    cause,
                    ticket: order.ticket,
                };
                let _or_gone = reply.try_send(message(Message::DialFailed(failed)));
            }
        });
        Ok(())
    }

    /// Handles a node's request for a tunnel.
    pub(crate) fn open_tunnel(self: &Arc<Self>, open: OpenTunnel, reply: Reply) {
        let opened = self.try_open(&open, &reply);
        self.report_rejection(opened, open, &reply);
    }

    /// Handles a node's request for a tunnel to a session that no quorum can confirm.
    pub(crate) fn open_without_quorum(self: &Arc<Self>, open: OpenTunnel, reply: Reply) {
        let confirmed = self.confirm(&open);
        let opened = confirmed.and_then(|()| self.try_open(&open, &reply));
        self.report_rejection(opened, open, &reply);
    }

    /// Handles a node's request to move a tunnel to another link.
    pub(crate) fn resume_tunnel(&self, request: OpenTunnel, reply: &Reply) {
        let Err(cause) = self.links.request_move(&request) else {
            return;
        };
        let open = request
            .pipelined
            .filter(|open| open.instance == self.instance);
        let is_undelivered =
            Ticket::parse(&request.ticket)
                .zip(open)
                .is_some_and(|(secret, open)| {
                    self.links
                        .pipelined
                        .lock()
                        .cancel((secret.issuer, open.number))
                });
        let failed = DialFailed {
            busy: is_undelivered,
            ..rejection(request, cause)
        };
        let _or_gone = reply.try_send(message(Message::DialFailed(failed)));
    }

    /// Confirms without a quorum that the request's session still holds its slot. The sidecar forgets ended sessions
    /// after a while, so an unknown session is rejected too.
    fn confirm(&self, open: &OpenTunnel) -> Result<(), &'static str> {
        let id = self.addressed(open)?;
        let fence = Fence {
            generation: open.generation,
            index: open.binding_index,
        };
        if !self.quorums().is_lost() {
            return Err("a node has a quorum, so the directory must validate the session");
        }
        if self.lock().slots.holds(id, open.slot, fence) {
            Ok(())
        } else {
            Err("the slot does not hold the session with this binding")
        }
    }

    fn report_rejection(&self, opened: Result<(), &str>, open: OpenTunnel, reply: &Reply) {
        if let Err(cause) = opened {
            self.counters.dials_failed.add();
            let id = RequestId::from_slice(&open.request_id);
            let restore = id.and_then(|id| self.saves.table.borrow().restore(id));
            if let Some(id) =
                id.filter(|_| restore.is_some_and(|restore| restore != Restore::Succeeded))
            {
                // The directory may have missed the end of this session.
                self.saves.end(id, "");
            }
            let failed = DialFailed {
                restore_failed: restore == Some(Restore::Failed),
                ..rejection(open, cause)
            };
            let _or_gone = reply.try_send(message(Message::DialFailed(failed)));
        }
    }

    /// Opens a tunnel, and forwards bytes until it closes or its session ends.
    ///
    /// # Errors
    ///
    /// If the tunnel could not be opened.
    pub(crate) async fn run_tunnel(
        self: &Arc<Self>,
        admitted: Admitted,
        order: &TunnelRequest,
        // Boxed, so that its memory is free once the tunnel is up.
        up: BoxFuture<'_, Result<Dialed<'_>, String>>,
    ) -> Result<(), OpenError> {
        let Admitted {
            ticket,
            token,
            abort,
            handover,
            attempt,
            state,
        } = admitted;
        let closed = || {
            self.lock().tickets.remove(&ticket);
            drop(token);
        };
        let ordered = pontoon_net::clock::now();
        let up = match &handover {
            Some(handover) if !handover.over().await => Err(OpenError::Busy),
            _ if !self.await_capacity(order.id).await => Err(self.without_capacity(order.id)),
            _ if self.saves.is_enabled()
                && let Err(error) =
                    Box::pin(self.await_restore(order.id, state, ordered)).await =>
            {
                Err(error)
            }
            _ => abort
                .run_until_cancelled(up)
                .await
                .unwrap_or_else(|| Err("the session has ended".to_owned()))
                .map_err(OpenError::Failed),
        };
        match up {
            Ok(up) => {
                up.forward(self, order, (attempt.as_deref(), &abort), closed)
                    .await
            }
            Err(cause) => {
                closed();
                return Err(cause);
            }
        }
        Ok(())
    }

    /// Handles a node's request for a link without a tunnel.
    fn dial_idle_link(self: &Arc<Self>, order: TunnelRequest) {
        let incarnation = Arc::clone(self);
        tasks::spawn(tasks::Kind::Worker, "sidecar-idle-link", async move {
            match dial::dial_node(&incarnation, &order).await {
                Ok(connection) => incarnation.links.release(connection.into_link()),
                Err(cause) => tracing::info!(cause, "cannot dial an idle link"),
            }
        });
    }

    /// Handles a node's request to test whether this sidecar can reach it.
    fn probe(self: &Arc<Self>, order: TunnelRequest) {
        let incarnation = Arc::clone(self);
        tasks::spawn(tasks::Kind::Worker, "sidecar-probe", async move {
            if let Err(cause) = dial::probe(&incarnation, &order).await {
                tracing::warn!(
                    cause,
                    "the connection test that a node requested has failed"
                );
            }
        });
    }
}

fn rejection(order: OpenTunnel, cause: &str) -> DialFailed {
    DialFailed {
        request_id: order.request_id,
        binding_index: order.binding_index,
        cause: cause.to_owned(),
        ticket: order.ticket,
        ..DialFailed::default()
    }
}
