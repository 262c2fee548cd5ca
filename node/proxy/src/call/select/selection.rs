//! `Selection`, the function that a call is for.

use super::admit::Terms;
use crate::call::models::memory::Holder;
use pontoon_proto::id::WorkerId;

pub(in crate::call) struct Selection {
    pub(in crate::call) terms: Terms,
    /// The function was found by the request's content, so the call runs only on versions with `--api openai`.
    pub(in crate::call) is_by_content: bool,
    /// Set if it was found by the request's stored object.
    pub(in crate::call) holder: Option<Holder>,
    /// The worker of `x-pontoon-worker`.
    pub(in crate::call) chosen: Option<WorkerId>,
}
