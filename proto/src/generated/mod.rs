//! Messages, clients and servers of all protocols, written by `proto/generate`.

pub mod admin;
pub mod inference;
pub mod nvcf;
pub mod peer;
pub mod reload;
pub mod worker;
