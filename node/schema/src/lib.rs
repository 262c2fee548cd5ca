//! The formats and limits that the command line and the nodes share.

pub mod delegation;
pub mod node_config;
mod records;
pub mod user_limits;
pub mod version_settings;

pub use records::{CATALOG_FILE_MAX, EXPORT_MAX, derived_id};
