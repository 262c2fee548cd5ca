//! `Transport`, the authenticated byte stream to a sidecar on which a tunnel runs, with what is known about it: the worker's
//! protocol and host, the relay, and whether it is resumable.

use crate::io::prefixed::Prefixed;
use crate::relay::{DeliveryState, Relayed};
use http::uri::Authority;
use pontoon_net::link::{Handle, Io};
use pontoon_proto::connect::Speaks;
use pontoon_proto::id::NodeId;
use std::sync::Arc;

impl<T: Io> Io for Prefixed<T> {
    fn settle(&mut self) {
        self.get_mut().settle();
    }
}

impl Io for Relayed {}

/// An authenticated byte stream to a sidecar.
pub(crate) struct Transport {
    pub(crate) stream: Box<dyn Io>,
    /// The worker's protocol, if the sidecar reported it.
    pub(crate) speaks: Option<Speaks>,
    /// The host that requests must name, if the sidecar overrides the client's.
    pub(crate) host: Option<Authority>,
    /// The node that relays the stream.
    pub(crate) relay: Option<NodeId>,
    pub(crate) delivery: Arc<DeliveryState>,
    /// The stream is a link: it carries frames, not the worker's bytes.
    pub(crate) is_link: bool,
    /// Set if the stream is a resumable tunnel over links.
    pub(crate) resumable: Option<Handle>,
}

impl Transport {
    /// A direct stream of raw bytes that is known to reach its worker.
    pub(crate) fn new(
        stream: Box<dyn Io>,
        speaks: Option<Speaks>,
        host: Option<Authority>,
    ) -> Self {
        Self {
            stream,
            speaks,
            host,
            relay: None,
            delivery: Arc::default(),
            is_link: false,
            resumable: None,
        }
    }
}
