//! Everything that is specific to Linux, with a fallback for other Unix systems.
//!
//! `linux` and `portable` have the same functions. `linux` documents them, and `portable` says what it lacks. Tests on Linux
//! compile both, and `.ci/release-check macos` type-checks the callers against `portable`.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(any(test, not(target_os = "linux")))]
#[cfg_attr(
    target_os = "linux",
    expect(dead_code, unreachable_pub, reason = "only its tests use it")
)]
mod portable;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;
