//! The demo function: an inference worker that standard clients can call, and our own client.
//!
//! The worker implements the open inference protocol ([`inference`]), and depends on Pontoon only for each call's
//! `nvcf-reqid` metadata. [`tensor`] handles inputs and outputs, [`model`] has the two models, [`worker`] is the
//! server, and [`call`] is `pontoon call`.

pub mod call;
pub mod model;
pub mod tensor;
pub mod worker;

pub use pontoon_proto::inference;
