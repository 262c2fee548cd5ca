//! The properties of a live worker that the health checks have detected, and the evidence that they are wrong (K-HLT-7b).

use super::http::HealthPath;
use super::identity::Identity;
use super::protocol::{self, Support};
use super::silence::Silence;
use super::target::Target;
use parking_lot::Mutex;
use pontoon_proto::connect::WorkerProtocol;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

/// Clones share everything that can change during a worker's incarnation.
#[derive(Clone, Debug)]
pub(crate) struct Detected {
    /// The address that responded: a name may resolve to several.
    pub(crate) target: Target,
    pub(crate) identity: Identity,
    pub(crate) support: watch::Sender<Support>,
    /// The first result of `GET /health` other than 503, with the default health check.
    pub(super) health_path: Arc<Mutex<Option<HealthPath>>>,
    pub(crate) silence: Arc<Silence>,
    /// The tunnels' connections that the worker has not closed.
    pub(crate) connections: TaskTracker,
    /// The worker has never responded, so its protocol is only assumed.
    pub(super) is_assumed: Arc<AtomicBool>,
    /// The detection is to be repeated.
    pub(super) is_doubted: watch::Sender<bool>,
}

impl Detected {
    pub(crate) fn new(target: &Target) -> Self {
        Self {
            target: target.clone(),
            identity: Identity::Port,
            support: watch::Sender::new(Support::HTTP1),
            health_path: Arc::default(),
            silence: Arc::default(),
            connections: TaskTracker::new(),
            is_assumed: Arc::default(),
            is_doubted: watch::Sender::new(false),
        }
    }

    pub(crate) fn protocol(&self) -> WorkerProtocol {
        self.support.borrow().protocol
    }

    /// The protocol for the sidecar's own HTTP requests.
    pub(crate) fn plain_protocol(&self) -> WorkerProtocol {
        match self.support.borrow().versions() {
            WorkerProtocol::Both => WorkerProtocol::Http1,
            protocol => protocol,
        }
    }

    /// Whether its HTTP/2 port supports HTTP/1.1. A gRPC server may log an error for the test, so a negative result is final.
    /// Without a result, the detection is repeated.
    pub(super) async fn has_http1(&self, has_grpc_port: bool) -> Option<bool> {
        let before = *self.support.borrow();
        if has_grpc_port {
            return Some(true);
        }
        if before.has_http1 == Some(false) {
            return before.has_http1;
        }
        let found = protocol::has_http1(&self.target).await;
        let found = found.or((before.versions() == WorkerProtocol::Both).then_some(true));
        if found.is_none() {
            self.doubt();
        } else if found == Some(false) {
            tracing::info!(
                "the worker's port rejects `OPTIONS /` in HTTP/1.1, so all calls use HTTP/2; if it has a list of allowed hosts, set --host"
            );
        }
        found
    }

    pub(super) fn has_responded(&self) -> bool {
        !self.is_assumed.load(Ordering::Relaxed)
    }

    pub(super) fn health_path(&self) -> Option<HealthPath> {
        *self.health_path.lock()
    }

    /// Has the next health check repeat the detection.
    pub(crate) fn doubt(&self) {
        self.is_doubted.send_replace(true);
    }

    /// Compares the first bytes on a tunnel's connection with the protocol that was sent on it.
    pub(crate) fn check_first_bytes(&self, data: &[u8], is_http2: bool) {
        if data.starts_with(b"H") == is_http2 {
            self.doubt();
        } else {
            self.is_assumed.store(false, Ordering::Relaxed);
        }
    }
}
