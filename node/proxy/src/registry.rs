//! The client connections of this process by number, which a reload passes to the next one.

use crate::call::Connection;
use parking_lot::Mutex;
use pontoon_net::channel::Outbox;
use pontoon_proto::reload as pb;
use pontoon_scheduler::SessionService;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// The client connections of this process.
pub struct Registry<J: SessionService> {
    pub(crate) connections: Mutex<Connections<J>>,
    /// The number of the next connection. It continues across reloads.
    pub(crate) next_number: AtomicU64,
}

pub(crate) struct Connections<J: SessionService> {
    /// Those whose sockets this process has.
    pub(crate) own: BTreeMap<u64, Arc<Connection<J::Handle>>>,
    /// Those of retired processes.
    pub(crate) adopted: BTreeMap<u64, Arc<Connection<J::Handle>>>,
    /// Set once this process is retired.
    pub(crate) reports: Option<Outbox<pb::Report>>,
}

impl<J: SessionService> Registry<J> {
    /// An empty registry, whose connections have numbers from `next_number` on.
    pub fn new(next_number: u64) -> Arc<Self> {
        Arc::new(Self {
            connections: Mutex::new(Connections {
                own: BTreeMap::new(),
                adopted: BTreeMap::new(),
                reports: None,
            }),
            next_number: next_number.into(),
        })
    }
}
