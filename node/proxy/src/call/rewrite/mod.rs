//! Rewrites the headers between client and worker: [`request_head`] those of requests, and [`headers`] those of responses.
//! The other modules each handle one aspect for them.

pub(crate) mod caching;
pub(crate) mod call_id;
pub(crate) mod cors;
pub(crate) mod envelope;
pub(crate) mod forwarded;
pub(crate) mod grpc_web;
pub(crate) mod headers;
pub(crate) mod identity_headers;
pub(crate) mod request_head;
pub(crate) mod set_cookies;
pub(crate) mod worker_host;
