//! A simulated fault: breaks the connections between sidecars and nodes (links) after a random number of bytes, by reset or by
//! dropping packets. It affects open links, and new ones during their CONNECT or resume.

use super::random::Random;
use super::world::World;
use parking_lot::Mutex;

use pontoon_proto::ticket::Ticket;
use pontoon_sim::{Cut, TcpConnection};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The limits on the bytes before a cut, with their weights: the first frames, a CONNECT, some messages, and two windows.
const OFFSETS_BELOW: [(usize, usize); 4] = [(3, 128), (3, 512), (2, 8 << 10), (2, 512 << 10)];

/// The maximum number of resumes that are cut for one tunnel; only the first may be cut silently. So the sidecar has no
/// reason to abandon the tunnel.
const RESUMES_CUT_MAX: usize = 3;

/// The type byte of a `Resume` frame.
const RESUME: u8 = 7;

/// Cuts the links of one run.
pub(super) struct Cutter {
    world: World,
    random: Random,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// All links of the run, as their sidecars have dialed them.
    links: Vec<TcpConnection>,
    cuts_new_links: bool,
    /// The number of new links that were cut, by the nonce of their ticket or secret.
    cut: BTreeMap<[u8; 16], usize>,
}

impl Cutter {
    pub(super) fn new(world: &World) -> Arc<Cutter> {
        let cutter = Arc::new(Cutter {
            world: world.clone(),
            random: world.random.fork(),
            state: Mutex::default(),
        });
        let weak = Arc::downgrade(&cutter);
        world.sim.network().observe_connections(move |connection| {
            if let Some(cutter) = weak.upgrade() {
                cutter.observe(connection);
            }
        });
        cutter
    }

    /// Sets whether half of the new links are cut.
    pub(super) fn set_cuts_new_links(&self, cuts: bool) {
        self.state.lock().cuts_new_links = cuts;
    }

    /// Cuts most of the open links.
    pub(super) fn cut_open_links(&self) {
        let state = self.state.lock();
        for link in &state.links {
            if link.is_healthy() && self.random.percent(60) {
                self.cut(link, true);
            }
        }
    }

    /// Cancels the pending cuts. The keepalives of an idle link could reach one a minute after healing.
    pub(super) fn cancel_cuts(&self) {
        let state = self.state.lock();
        state.links.iter().for_each(TcpConnection::cancel_cuts);
    }

    /// Counts the resumes that a node has accepted. Call it at the end of a run.
    pub(super) fn count_resumes(&self) {
        for link in &self.state.lock().links {
            let [_, response] = link.first_bytes();
            let is_resume = first_frame(&response) == Some(RESUME);
            self.world.count_if(is_resume, "tunnels resumed");
        }
    }

    fn observe(&self, connection: TcpConnection) {
        if !connection.client().ends_with("-sidecar") {
            return;
        }
        let [request, _] = connection.first_bytes();
        let ticket = request.split_whitespace().find_map(Ticket::parse);
        let Some(ticket) = ticket.filter(|_| is_link(&request)) else {
            return;
        };
        let mut state = self.state.lock();
        if state.cuts_new_links && self.random.percent(50) {
            let count = state.cut.entry(ticket.nonce).or_default();
            *count += 1;
            if *count <= RESUMES_CUT_MAX {
                self.cut(&connection, *count == 1);
            }
        }
        state.links.push(connection);
    }

    fn cut(&self, link: &TcpConnection, may_be_silent: bool) {
        let cut = Cut {
            is_from_client: self.random.percent(50),
            after: self.random.below(self.random.weighted(&OFFSETS_BELOW)),
            is_silent: may_be_silent && self.random.percent(20),
        };
        self.world.trace(format_args!("{link:?} gets {cut:?}"));
        link.cut(cut);
    }
}

/// Whether these first bytes are those of a CONNECT that has used up a ticket. The secret of a resume works repeatedly.
pub(super) fn has_used_ticket([request, response]: &[String; 2]) -> bool {
    // A node sends nothing on the link of a resume before its own `Resume`.
    let is_first_link = || first_frame(response).is_some_and(|kind| kind != RESUME);
    request.starts_with("CONNECT")
        && response.starts_with("HTTP/1.1 200")
        && (!is_link(request) || is_first_link())
}

fn is_link(request: &str) -> bool {
    request.contains("\r\nX-Link: ")
}

/// The type of the first frame after the response to a CONNECT.
fn first_frame(response: &str) -> Option<u8> {
    response.split_once("\r\n\r\n")?.1.bytes().next()
}
