//! Tests of call handling over real sockets, with a fake catalog, fake sessions, and a worker behind an in-memory tunnel.

mod carrying;
mod catalog;
mod connections;
mod faults;
mod http1;
mod locating;
mod pressure;
mod tokens;
mod worker;
mod world;

use std::pin::Pin;

/// Every call in flight keeps its future: 60 MB for 10,000 streams of an LLM.
#[test]
fn state_of_a_call_is_small() {
    fn size<A, B, C, D, E, F>(_serve: impl Fn(A, B, C, D, E) -> Pin<Box<F>>) -> usize {
        size_of::<F>()
    }
    let size = size(super::serve::<pontoon_scheduler::Sessions>);
    assert!(size <= 6 << 10, "{size} bytes");
}
