//! A connection in a retired process. The active process has its sessions and pins, so this end only reports, and follows its status.

use super::Connection;
use crate::call::context::Context;
use crate::call::gates::{ClosedGate, Gate};
use crate::telemetry::close::CloseReason;
use bytes::Bytes;
use h2::client::SendRequest;
use pontoon_net::channel::Outbox;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, http2};
use pontoon_proto::id::RequestId;
use pontoon_proto::reload::{self as pb, Presence, report::Report};
use pontoon_scheduler::{SessionHandle, SessionService};
use std::time::Duration;
use tokio::time::Instant;

/// How often an idle connection that is kept for a pin checks its status.
const KEPT_CHECK: Duration = Duration::from_secs(1);

/// Names the gate of the requests that are forwarded. Only the active process knows their sessions, and it may have retired since.
const FORWARDED: RequestId = RequestId(uuid::Uuid::nil());

pub(super) struct Retired {
    reports: Outbox<pb::Report>,
    pub(super) status: pb::ConnectionStatus,
    presence: pb::PresenceChange,
    /// The sessions of the calls that this process carries, and [`FORWARDED`].
    sessions: Vec<RequestId>,
    /// Their gates, from a silence until the active process has resumed them.
    gates: Vec<ClosedGate>,
    /// It has closed in an orderly way.
    pub(super) is_closed: bool,
    /// The connection on which its requests are forwarded.
    active: Option<SendRequest<Bytes>>,
}

impl Retired {
    pub(super) fn kept_until(&self, idle_since: Instant) -> Instant {
        if self.status.is_kept {
            clock::now() + KEPT_CHECK
        } else {
            idle_since
        }
    }

    /// Reports the client's presence if it has changed.
    fn set_presence(&mut self, presence: Presence) {
        if self.presence.presence() != presence {
            self.presence.set_presence(presence);
            self.presence.number += 1;
            self.reports.send(Report::Presence(self.presence));
        }
    }
}

impl<M: SessionHandle> Connection<M> {
    /// Gives up the connection's sessions and pins, and returns its state for the successor.
    pub(crate) fn retire<J: SessionService<Handle = M>>(
        &self,
        cx: &Context<J>,
        reports: &Outbox<pb::Report>,
        has_socket: bool,
    ) -> pb::Connection {
        let mut snapshot = self.snapshot();
        let status = self.status(cx, 0);
        let state = &mut *self.state();
        // The process that has the socket holds back a silent client's data.
        let is_silent = has_socket && state.calls.silent.is_some();
        snapshot.set_presence(if is_silent {
            Presence::Silent
        } else {
            Presence::Present
        });
        let sessions = Vec::from_iter(
            state
                .memberships
                .iter()
                .filter(|(_, one)| one.calls > 0)
                .map(|(id, _)| *id)
                .chain([FORWARDED]),
        );
        // Dropping a suspension opens its gate, so the gates are closed again afterwards.
        state.memberships.clear();
        state.pins = Default::default();
        state.retired = Some(Box::new(Retired {
            reports: reports.clone(),
            status,
            presence: pb::PresenceChange {
                connection: self.number,
                presence: snapshot.presence,
                number: 0,
            },
            gates: sessions
                .iter()
                .filter(|_| is_silent)
                .map(|id| self.gate(*id).close())
                .collect(),
            sessions,
            is_closed: false,
            active: None,
        }));
        snapshot
    }

    /// The gate that forwarded requests pass.
    pub(in crate::call) fn forwarding_gate(&self) -> Gate {
        self.gate(FORWARDED)
    }

    /// In a retired process, whether a pin needs this connection.
    pub(crate) fn is_retired_and_pinned(&self) -> Option<bool> {
        Some(self.state().retired.as_ref()?.status.is_pinned)
    }

    /// Reports a change of the client's presence. Returns false unless this process is retired.
    pub(super) fn report_presence(&self, change: impl FnOnce(Presence) -> Presence) -> bool {
        let mut state = self.state();
        let Some(retired) = &mut state.retired else {
            return false;
        };
        let presence = change(retired.presence.presence());
        if presence != Presence::Present && retired.gates.is_empty() {
            retired.gates = retired
                .sessions
                .iter()
                .map(|id| self.gate(*id).close())
                .collect();
        }
        retired.set_presence(presence);
        true
    }

    /// Applies the active process's status.
    pub(crate) fn set_status(&self, status: pb::ConnectionStatus) {
        if let Some(retired) = &mut self.state().retired {
            retired.status = status;
            if retired.presence.presence() == Presence::Present
                && status.resumed == Some(retired.presence.number)
            {
                retired.gates.clear();
            }
        }
    }

    /// Reports the close of its socket, if this process is retired.
    pub(crate) fn report_close(&self, reason: CloseReason) {
        if let Some(retired) = &mut self.state().retired {
            retired.active = None;
            let closed = pb::Closed {
                connection: self.number,
                reason: reason.label().to_owned(),
                is_orderly: retired.is_closed,
            };
            retired.reports.send(Report::Closed(closed));
        }
    }

    /// Makes the next request dial the active process again.
    pub(crate) fn disconnect_active(&self) {
        if let Some(retired) = &mut self.state().retired {
            retired.active = None;
        }
    }

    /// The means to send a request to the active process; `None` if no socket can be created.
    pub(in crate::call) async fn active(&self) -> Option<SendRequest<Bytes>> {
        let (known, reports) = self
            .state()
            .retired
            .as_ref()
            .map(|retired| (retired.active.clone(), retired.reports.clone()))?;
        if let Some(known) = known
            && let Ok(ready) = known.ready().await
        {
            return Some(ready);
        }
        let stream = reports
            .connect(Report::Forward(pb::Forward {
                connection: self.number,
            }))
            .ok()?;
        let (active, connection) = http2::local_client().handshake(stream).await.ok()?;
        tasks::spawn(Kind::Worker, "forwarding connection", connection);
        self.state().retired.as_mut()?.active = Some(active.clone());
        active.ready().await.ok()
    }
}
