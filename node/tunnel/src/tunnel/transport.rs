//! `Transport`, the authenticated byte stream to a sidecar on which a tunnel runs, with what is known about it: the worker's
//! protocol and [`Overrides`], and the relay.

use http::HeaderValue;
use http::uri::Authority;
use pontoon_net::link::Io;
use pontoon_peer::relay::DeliveryState;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::NodeId;
use std::num::NonZeroU32;
use std::sync::Arc;

/// The requirements that a sidecar reports for the requests to its worker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Replaces the client's host (C-FWD-12).
    pub host: Option<Authority>,
    /// Has the server's own key (C-FWD-14). It is marked as sensitive, so `Debug` hides it.
    pub authorization: Option<HeaderValue>,
    /// The worker's limit of concurrent HTTP/2 streams, which applies before its SETTINGS arrive (K-CON-14).
    pub streams_max: Option<NonZeroU32>,
}

impl Overrides {
    /// Parses the values of a CONNECT, which are empty or 0 if they are absent.
    pub fn parse(host: &str, server_key: &str, streams_max: u32) -> Self {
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
pub struct Transport {
    /// The byte stream.
    pub stream: Box<dyn Io>,
    /// The worker's protocol, if the sidecar reported it.
    pub protocol: Option<WorkerProtocol>,
    /// The requirements of the worker.
    pub overrides: Overrides,
    /// The node that relays the stream.
    pub relay: Option<NodeId>,
    /// Whether a speculative call has reached the worker.
    pub delivery: Arc<DeliveryState>,
}

impl Transport {
    /// A direct stream that is known to reach its worker.
    pub fn new(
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
