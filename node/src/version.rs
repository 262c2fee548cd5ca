//! The version of this build, and its commit if `build.rs` has found one.

use std::sync::LazyLock;

pub(crate) fn commit() -> Option<&'static str> {
    option_env!("PONTOON_COMMIT").filter(|commit| !commit.is_empty())
}

/// `0.9.0 (1a2b3c4)`, or only the version.
pub(crate) fn text() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let version = env!("CARGO_PKG_VERSION");
        commit().map_or_else(
            || version.to_owned(),
            |commit| format!("{version} ({commit})"),
        )
    });
    &TEXT
}
