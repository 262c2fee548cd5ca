//! `Transport`, the authenticated byte stream to a sidecar on which a tunnel runs, with what is known about it: the worker's
//! protocol and [`Overrides`], and the relay.

use crate::io::prefixed::Prefixed;
use crate::relay::{DeliveryState, Relayed};
use http::HeaderValue;
use http::uri::Authority;
use pontoon_net::link::Io;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::NodeId;
use std::num::NonZeroU32;
use std::sync::Arc;

impl<T: Io> Io for Prefixed<T> {
    fn settle(&mut self) {
        self.get_mut().settle();
    }
}

impl Io for Relayed {}

/// The requirements that a sidecar reports for the requests to its worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overrides {
    /// Replaces the client's host (C-FWD-12).
    pub(crate) host: Option<Authority>,
    /// Has the server's own key (C-FWD-14). It is marked as sensitive, so `Debug` hides it.
    pub(crate) authorization: Option<HeaderValue>,
    /// The worker's limit of concurrent HTTP/2 streams, which applies before its SETTINGS arrive (K-CON-14).
    pub(crate) streams_max: Option<NonZeroU32>,
}

impl Overrides {
    /// Parses the values of a CONNECT, which are empty or 0 if they are absent.
    pub(crate) fn parse(host: &str, server_key: &str, streams_max: u32) -> Self {
        let bearer = (!server_key.is_empty()).then(|| format!("Bearer {server_key}"));
        let mut authorization = bearer.and_then(|text| HeaderValue::try_from(text).ok());
        if let Some(value) = &mut authorization {
            value.set_sensitive(true);
        }
        Self {
            host: host.parse().ok(),
            authorization,
            streams_max: NonZeroU32::new(streams_max),
        }
    }
}

/// An authenticated byte stream to a sidecar.
pub(crate) struct Transport {
    pub(crate) stream: Box<dyn Io>,
    /// The worker's protocol, if the sidecar reported it.
    pub(crate) protocol: Option<WorkerProtocol>,
    pub(crate) overrides: Overrides,
    /// The node that relays the stream.
    pub(crate) relay: Option<NodeId>,
    pub(crate) delivery: Arc<DeliveryState>,
}

impl Transport {
    /// A direct stream that is known to reach its worker.
    pub(crate) fn new(
        stream: Box<dyn Io>,
        protocol: Option<WorkerProtocol>,
        overrides: Overrides,
    ) -> Self {
        Self {
            stream,
            protocol,
            overrides,
            relay: None,
            delivery: Arc::default(),
        }
    }
}
