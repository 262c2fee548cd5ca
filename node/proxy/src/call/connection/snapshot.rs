//! Moves a connection's state to the active process during a reload, and reports that state back to the process with its socket.

use super::strict_pins::StrictPins;
use super::{Connection, State};
use crate::call::context::Context;
use crate::call::origin::Origin;
use crate::call::user;
use pontoon_net::clock;
use pontoon_net::metrics::GaugeGuard;
use pontoon_proto::id::RequestId;
use pontoon_proto::reload::{self as pb, id_bytes};
use pontoon_scheduler::{SessionHandle, SessionService};
use pontoon_tunnel::CallKind;
use std::sync::Arc;
use std::time::Duration;

impl<M: SessionHandle> Connection<M> {
    /// Its state, without the presence of its client.
    pub(crate) fn snapshot(&self) -> pb::Connection {
        let state = self.state();
        let memberships = state
            .memberships
            .iter()
            .filter(|(_, one)| !one.has_ended())
            .map(|(id, one)| pb::Membership {
                session: id_bytes(id.to_bytes()),
                user: Some(user::encode(
                    one.request.tenant,
                    one.request.owner,
                    one.request.function,
                    one.request.reach,
                )),
                version: id_bytes(one.version.to_bytes()),
                is_grpc: one.request.kind == CallKind::Grpc,
                window_ms: one.request.window.map(|window| window.as_millis() as u64),
            });
        pb::Connection {
            number: self.number,
            peer: self.origin.peer.to_string(),
            tls: self.origin.tls,
            pins: state.pins.encode(),
            memberships: memberships.collect(),
            cookies: state
                .cookies
                .sessions()
                .map(|id| id_bytes(id.to_bytes()))
                .collect(),
            pinned_for_ms: state
                .pinned_until
                .saturating_duration_since(clock::now())
                .as_millis() as u64,
            idle_ms: state.calls.idle_since.elapsed().as_millis() as u64,
            ..pb::Connection::default()
        }
    }

    /// The connection of a snapshot. It has not joined its sessions yet.
    pub(crate) fn restore(
        snapshot: &pb::Connection,
        counted: GaugeGuard,
        strict_pins: &Arc<StrictPins>,
    ) -> Option<Arc<Self>> {
        let origin = Origin {
            peer: snapshot.peer.parse().ok()?,
            tls: snapshot.tls,
        };
        let connection = Self::new(snapshot.number, origin, counted, Duration::ZERO);
        let now = clock::now();
        {
            let state = &mut *connection.state();
            state.pins.restore(&snapshot.pins, strict_pins);
            for id in snapshot
                .cookies
                .iter()
                .filter_map(|id| RequestId::from_slice(id))
            {
                state.cookies.insert(id);
            }
            state.pinned_until = now + Duration::from_millis(snapshot.pinned_for_ms);
            state.calls.new = None;
            state.calls.idle_since = now
                .checked_sub(Duration::from_millis(snapshot.idle_ms))
                .unwrap_or(now);
        }
        Some(connection)
    }

    /// The facts by which a retired process decides when to close the connection. `presence` numbers its last report.
    pub(crate) fn status<J: SessionService<Handle = M>>(
        &self,
        cx: &Context<J>,
        presence: u64,
    ) -> pb::ConnectionStatus {
        let is_suspended = |state: &State<M>| {
            state
                .memberships
                .values()
                .any(|one| one.suspension.is_some() && !one.has_ended())
        };
        let is_resumed = !is_suspended(&self.state());
        pb::ConnectionStatus {
            connection: self.number,
            is_pinned: self.is_pinned(cx),
            is_kept: clock::now() < self.pinned_until(cx.has_spare_connections()),
            has_session: self.has_session(cx),
            resumed: is_resumed.then_some(presence),
        }
    }

    /// Whether closing it would lose a session (C-LSN-7c).
    pub(crate) fn is_pinned<J: SessionService<Handle = M>>(&self, cx: &Context<J>) -> bool {
        self.state().needs_connection(&cx.sessions)
    }
}
