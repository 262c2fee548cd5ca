//! Tracks a sidecar's links, its connections to nodes: registers resumable tunnels so that nodes can have them moved, limits
//! concurrent redials, and collects the links that become idle. `dial/keeper.rs` drives one tunnel, and `idle.rs` one idle
//! link.

mod paths;

use super::pipelined::PipelinedOpens;
use crate::worker::protocol::Support;
use parking_lot::Mutex;
use paths::Paths;
use pontoon_net::link::{Handle, Link};
use pontoon_proto::id::{NodeBoot, NodeId};
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::OpenTunnel;
use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// The maximum number of concurrent dials for resumes; more wait. During an outage each tunnel has about eight in flight.
const REDIALS_MAX: usize = 1024;

/// A link, and the address that was dialed for it.
pub(crate) struct NodeLink {
    pub(crate) link: Link,
    pub(crate) address: Arc<str>,
    /// The properties of the worker that the node has for this link.
    pub(crate) support: Support,
}

/// The links of one worker.
pub(crate) struct Links {
    /// The resumable tunnels, by the nonces of their secrets.
    tunnels: Mutex<BTreeMap<[u8; 16], Entry>>,
    pub(crate) paths: Paths,
    pub(crate) pipelined: Mutex<PipelinedOpens>,
    pub(crate) redials: Semaphore,
    /// Notified if a dial has reached no node.
    pub(crate) dial_failed: Notify,
    /// Links that have just become idle.
    released: Mutex<Vec<NodeLink>>,
    has_released: Notify,
}

struct Entry {
    /// `None` during the first dial.
    handle: Option<Handle>,
    entry_node: NodeBoot,
    /// The addresses for a resume: the entry node's, then those of relays.
    urls: Vec<String>,
}

/// A tunnel's entry in [`Links`]. Dropping it removes the entry.
pub(crate) struct Registration<'a> {
    links: &'a Links,
    pub(crate) secret: Ticket,
}

impl Default for Links {
    fn default() -> Self {
        Self {
            tunnels: Mutex::default(),
            paths: Paths::default(),
            pipelined: Mutex::default(),
            redials: Semaphore::new(REDIALS_MAX),
            dial_failed: Notify::new(),
            released: Mutex::default(),
            has_released: Notify::new(),
        }
    }
}

impl Links {
    /// Registers a tunnel before its first link is dialed, because the node may ask for it as soon as it has the CONNECT.
    ///
    /// # Errors
    ///
    /// If the request is a duplicate.
    pub(crate) fn register(
        &self,
        secret: Ticket,
        urls: &[String],
    ) -> Result<Registration<'_>, &'static str> {
        let mut tunnels = self.tunnels.lock();
        let btree_map::Entry::Vacant(vacant) = tunnels.entry(secret.nonce) else {
            return Err("the secret is in use");
        };
        vacant.insert(Entry {
            handle: None,
            entry_node: secret.issuer,
            urls: urls.to_vec(),
        });
        Ok(Registration {
            links: self,
            secret,
        })
    }

    /// Handles a node's request to move a tunnel to another link.
    ///
    /// # Errors
    ///
    /// If there is no such tunnel.
    pub(crate) fn request_move(&self, request: &OpenTunnel) -> Result<(), &'static str> {
        let mut tunnels = self.tunnels.lock();
        let secret = Ticket::parse(&request.ticket);
        let tunnel = secret.and_then(|secret| tunnels.get_mut(&secret.nonce));
        let tunnel = tunnel.ok_or("there is no such tunnel")?;
        // Requests are repeated, and may arrive after the move.
        if let Some(handle) = &tunnel.handle
            && handle.number() <= request.link_number
        {
            tunnel.urls.clone_from(&request.urls);
            handle.request_move();
        }
        Ok(())
    }

    /// Whether a tunnel to this node waits for a link.
    pub(crate) fn has_suspended(&self, node: NodeId) -> bool {
        let tunnels = self.tunnels.lock();
        let mut to_node = tunnels
            .values()
            .filter(|tunnel| tunnel.entry_node.node == node);
        to_node.any(|tunnel| tunnel.handle.as_ref().is_some_and(Handle::is_suspended))
    }

    /// The time since this node's last bytes on any of its working tunnels. One link of each path is pinged every second.
    pub(crate) fn silence_of(&self, node: NodeBoot) -> Option<Duration> {
        let tunnels = self.tunnels.lock();
        let to_node = tunnels.values().filter(|tunnel| {
            tunnel.entry_node.node == node.node && tunnel.entry_node.boot <= node.boot
        });
        to_node
            .filter_map(|tunnel| tunnel.handle.as_ref()?.silence())
            .min()
    }

    /// Hands over a link that has no tunnel.
    pub(crate) fn release(&self, link: NodeLink) {
        self.released.lock().push(link);
        self.has_released.notify_one();
    }

    /// Waits for released links, and takes them.
    pub(crate) async fn released(&self) -> Vec<NodeLink> {
        self.has_released.notified().await;
        std::mem::take(&mut self.released.lock())
    }
}

impl Registration<'_> {
    /// Records that the tunnel has started.
    pub(crate) fn start(&self, handle: Handle) {
        if let Some(tunnel) = self.links.tunnels.lock().get_mut(&self.secret.nonce) {
            tunnel.handle = Some(handle);
        }
    }

    /// The addresses for a resume.
    pub(crate) fn urls(&self) -> Vec<String> {
        let tunnels = self.links.tunnels.lock();
        let tunnel = tunnels.get(&self.secret.nonce);
        tunnel.map_or_else(Vec::new, |tunnel| tunnel.urls.clone())
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.links.tunnels.lock().remove(&self.secret.nonce);
    }
}
