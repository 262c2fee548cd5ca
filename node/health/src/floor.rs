//! The oldest sidecar that a node serves (K-ATT-10).

use semver::Version;

/// The oldest release whose sidecar needs no code that this build lacks.
pub const MIN_SIDECAR: Version = Version::new(0, 9, 0);

/// Whether a sidecar of this build is served.
pub fn is_served(build: &str) -> bool {
    Version::parse(build).is_ok_and(|build| build >= MIN_SIDECAR)
}

/// The remedy for a sidecar that is not served.
pub const UPGRADE_SIDECAR: &str =
    "install a newer pontoon on that machine, and restart its sidecar: see docs/upgrading.md";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_att_10_builds_are_compared_as_versions() {
        for build in ["0.9.0", "0.10.0", "1.0.0-rc.1", env!("CARGO_PKG_VERSION")] {
            assert!(is_served(build), "{build}");
        }
        for build in ["", "0.1.0", "0.8.10", "latest"] {
            assert!(!is_served(build), "{build}");
        }
    }
}
