//! The helper with which this crate's integration tests report a check that the machine can't run.

#![allow(dead_code, reason = "each test binary uses its own part of this")]
#![allow(unreachable_pub, reason = "a module tree inside a test binary")]

/// Reports a check that is skipped on this machine. In CI, skipping fails the test.
pub fn report_skipped(what: &str) {
    println!("left out: {what}");
    assert!(std::env::var_os("CI").is_none(), "left out: {what}");
}
