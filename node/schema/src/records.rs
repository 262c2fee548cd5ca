//! The limits and ids of catalog records that commands and nodes must agree on.

use pontoon_proto::id::FunctionId;
use pontoon_proto::key;
use uuid::Uuid;

/// The maximum size of a catalog file: about 200,000 keys.
pub const CATALOG_FILE_MAX: usize = 32 << 20;

/// The maximum size of an export, in bytes: a key takes 300, so about 800,000 keys.
pub const EXPORT_MAX: usize = 256 << 20;

/// A UUID that depends only on `parts`.
pub fn derived_id(parts: &[&str]) -> Uuid {
    let hash = key::hash(&parts.join("\0"));
    FunctionId::from_random(std::array::from_fn(|at| hash[at])).0
}
