//! Decides which worker gets a call.
//!
//! [`session`] opens, resumes and ends sessions, and [`balance`] assigns stateless calls. For both, [`admission`] enforces the
//! limits, and chooses the version and the regions.

mod admission;
mod balance;
mod session;

pub use admission::route::draw;
pub use admission::{CallRequest, Eligible, Limiter, WaitLimits};
pub use balance::rank::score;
pub use balance::{
    Assignment, Balance, Balancer, CarriedSlot, Conversation, Preference, PromptKind,
};
pub use session::{Mobility, Relation, SessionHandle, SessionService, Sessions, SpeculativeStream};
