//! The tests that run the real binary. Tests of timing and failures that need no real process are in `node/sim/tests`.
//!
//! Most of these tests wait for timeouts, and Cargo runs one test binary at a time. So the suites are modules of one binary, and
//! their waits overlap. A filter selects one: `cargo test -p pontoon --test processes conformance::`.

#![allow(dead_code, reason = "helpers report more than the tests read")]
#![allow(unreachable_pub, reason = "a module tree inside a test binary")]

#[cfg(target_os = "linux")]
mod support;

#[cfg(target_os = "linux")]
mod conformance;
#[cfg(target_os = "linux")]
mod end_to_end;
#[cfg(target_os = "linux")]
mod failures;
#[cfg(target_os = "linux")]
mod operations;
#[cfg(target_os = "linux")]
mod reload;

#[cfg(not(target_os = "linux"))]
#[test]
#[ignore = "needs Linux"]
fn all_tests_of_processes() {
    panic!("their helpers need /proc and namespaces");
}
