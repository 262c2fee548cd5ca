//! Calls of a version without sessions.
//!
//! Each node through which such calls come has a credit stream: over it, it hears how many of them it may have under way
//! ([`super::credits`]), and asks for tunnels. A tunnel carries any number of calls, one after the other or, over HTTP/2, at
//! once; the node counts them.

use super::dial::{self, TunnelRequest, WITHIN};
use super::life::Life;
use pontoon_net::{clock, messages, tasks};
use pontoon_proto::connect::printable;
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::{Demand, EndedTunnel, OpenTunnel};
use std::io;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

/// Maximum length of a node's message, in bytes: it may ask for a tunnel for each of the worker's slots.
const DEMAND_MAX: usize = 8 << 20;

/// Handles a node's request for a credit stream.
pub(super) fn lend(life: &Arc<Life>, order: TunnelRequest, slots: u32) {
    let life = Arc::clone(life);
    tasks::spawn(tasks::Kind::Worker, "sidecar-credits", async move {
        let over = life.over.clone();
        let (number, filled) = {
            let mut state = life.callers.lock();
            state.join(slots)
        };
        let calls = TaskTracker::new();
        let node = CreditStream {
            life: &life,
            number,
            calls: &calls,
        };
        tokio::select! {
            () = over.cancelled() => {}
            ended = node.serve(&order, &filled) => if let Err(error) = ended {
                let cause = printable(&error.to_string());
                tracing::info!(cause, "a node's credit stream has ended");
            }
        }
        {
            let mut state = life.callers.lock();
            state.lose(number);
            state.settle(life.age());
        }
        calls.close();
        calls.wait().await;
        let mut state = life.callers.lock();
        state.credits.leave(number);
        state.settle(life.age());
    });
}

/// One node's.
struct CreditStream<'a> {
    life: &'a Arc<Life>,
    number: u64,
    /// The node's tunnels.
    calls: &'a TaskTracker,
}

impl CreditStream<'_> {
    async fn serve(&self, order: &TunnelRequest, filled: &Notify) -> io::Result<()> {
        let (mut node, mut read) = clock::within(WITHIN, dial::dial_node(self.life, order))
            .await
            .ok_or(io::ErrorKind::TimedOut)?
            .map_err(io::Error::other)?;
        let mut status = self.life.status.subscribe();
        status.mark_changed();
        loop {
            tokio::select! {
                demand = messages::next(&mut node, &mut read, DEMAND_MAX) => match demand? {
                    Some(demand) => self.hear(demand),
                    None => return Ok(()),
                },
                () = filled.notified() => {
                    let grant = self.life.callers.lock().take(self.number);
                    if let Some(grant) = grant {
                        messages::send(&mut node, &grant).await?;
                    }
                }
                Ok(()) = status.changed() => {
                    let open = {
                        let status = status.borrow_and_update();
                        status.serving && !status.draining && status.dead.is_none()
                    };
                    let mut state = self.life.callers.lock();
                    state.credits.set_open(open);
                    state.settle(self.life.age());
                }
            }
        }
    }

    fn hear(&self, demand: Demand) {
        {
            let mut state = self.life.callers.lock();
            state.credits.hear(self.number, &demand, self.life.age());
            state.settle(self.life.age());
        }
        for open in demand.tunnels {
            self.open(open);
        }
    }

    /// Makes a tunnel for calls.
    fn open(&self, open: OpenTunnel) {
        let Some(id) = RequestId::from_slice(&open.request_id) else {
            return;
        };
        let order = TunnelRequest {
            id,
            worker: self.life.id,
            ticket: open.ticket,
            urls: open.urls,
            speaks: self.life.worker.speaks,
            slot: None,
        };
        let (life, number) = (Arc::clone(self.life), self.number);
        let tokens = (self.calls.token(), life.callers.tunnels.token());
        tasks::spawn(tasks::Kind::Worker, "sidecar-call-tunnel", async move {
            let _until_closed = tokens;
            let over = life.over.clone();
            let carry = async {
                match Box::pin(dial::dial(&life, &order)).await {
                    Ok(up) => {
                        let ended = EndedTunnel {
                            request_id: order.id.to_bytes().to_vec().into(),
                            delivered: dial::splice(&life, up, order.id, None).await,
                        };
                        let mut state = life.callers.lock();
                        state.tell(number, |told| told.ended.push(ended));
                    }
                    Err(cause) => {
                        life.counters.dials_failed.add();
                        tracing::warn!(cause, "a tunnel for calls could not be made");
                        let failed = order.ticket.clone();
                        let mut state = life.callers.lock();
                        state.tell(number, |told| told.failed.push(failed));
                    }
                }
            };
            tokio::select! {
                () = over.cancelled() => {}
                () = carry => {}
            }
        });
    }
}
