//! Rewrites what passes between client and worker: [`request_head`] the request's headers, and [`headers`] the response's. The
//! other modules are the parts of both.

pub(crate) mod caching;
pub(crate) mod cors;
pub(crate) mod envelope;
pub(crate) mod forwarded;
pub(crate) mod grpc_web;
pub(crate) mod headers;
pub(crate) mod introduction;
pub(crate) mod request_head;
pub(crate) mod worker_host;
