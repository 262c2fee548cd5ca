//! Keeps client connections and their calls working across a reload (`docs/internals/reload.md`).
//!
//! [`retirement`] is the old process's part. In the active one, [`adoption`] has the state of each retired process: its
//! [`connection`]s, the [`placeholder`]s of its calls, and the requests that it has [`forwarded`].

mod adoption;
mod connection;
mod forwarded;
mod placeholder;
mod retirement;

pub use adoption::{Adoption, Load};
pub use retirement::Retirement;

use crate::call::{self, Context};
use crate::registry::Registry;
use pontoon_net::cores::Cores;
use pontoon_net::drain::Draining;
use pontoon_scheduler::{Balancer, SessionService, Sessions};
use std::sync::Arc;

type Handle = <Sessions as SessionService>::Handle;

type Connection = call::Connection<Handle>;

/// The parts of the active process that serve the retired ones.
#[derive(Clone)]
pub struct Active {
    /// The state that all calls share.
    pub cx: Arc<Context<Sessions>>,
    /// The client connections.
    pub registry: Arc<Registry<Sessions>>,
    /// Counts the slots of carried calls.
    pub balancer: Balancer,
    /// The threads for forwarded requests, which must outlast this process's own retirement.
    pub cores: Cores,
    /// The stage of the node's drain.
    pub draining: Draining,
}
