//! A tunnel that has the call which opens its session before anybody knows whether it leads to the worker.

use super::close::CloseReason;
use super::wire::{CallKind, Wire};
use super::{LinkError, Need, Shared, Tunnel, reach};
use crate::relay::Refusal;
use crate::tunnel::Target;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

/// A tunnel for a session that is being opened, through a node near its worker.
pub struct AheadTunnel {
    shared: Arc<Shared>,
    tunnel: Option<Tunnel>,
    kind: CallKind,
}

impl AheadTunnel {
    pub(super) fn new(shared: &Arc<Shared>, tunnel: Tunnel, kind: CallKind) -> Self {
        Self {
            shared: Arc::clone(shared),
            tunnel: Some(tunnel),
            kind,
        }
    }

    /// Our side of it, for the call that opens the session.
    pub async fn wire(&self) -> Option<Wire> {
        self.tunnel
            .as_ref()?
            .wire(&AtomicUsize::new(usize::MAX))
            .await
    }

    /// The session has its worker; gives the tunnel once it is up. `None`: another one may be made.
    ///
    /// # Errors
    ///
    /// `NoDial` where there is no way to the worker.
    pub async fn settle(
        mut self,
        target: &Target,
        within: Duration,
    ) -> Result<Option<Tunnel>, LinkError> {
        let Some(tunnel) = self.tunnel.clone() else {
            return Ok(None);
        };
        tunnel.state().settle(*target);
        let settled = tunnel.state().stats.passage.settled();
        match tokio::time::timeout(within, settled).await {
            Ok(Ok(())) => {
                let need = Need::of(self.kind, within);
                reach::follow(&self.shared, &tunnel, *target, need);
            }
            Ok(Err(Refusal::NoWay)) => return Err(LinkError::NoDial),
            Ok(Err(Refusal::Other)) | Err(_) => return Ok(None),
        }
        self.tunnel = None;
        Ok(Some(tunnel))
    }

    /// The session was surely not opened: the call can be sent once more.
    pub fn refuse(self) {
        if let Some(tunnel) = &self.tunnel {
            tunnel.state().stats.passage.refuse(Refusal::Other);
        }
    }
}

impl Drop for AheadTunnel {
    fn drop(&mut self) {
        if let Some(tunnel) = &self.tunnel {
            tunnel.state().close(CloseReason::Released);
        }
    }
}
