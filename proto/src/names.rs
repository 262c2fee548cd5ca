//! The names of the headers that Pontoon reads and sets. A WebSocket client can send some of them as items of its
//! protocol list.

/// The header for Pontoon's credential, if the worker needs `authorization` for its own.
pub const CREDENTIAL: &str = "x-pontoon-authorization";
/// The header with the session's id, in requests and responses.
pub const REQUEST_ID: &str = "nvcf-reqid";
/// The header that names a function.
pub const FUNCTION_ID: &str = "function-id";
/// The header that names a version.
pub const VERSION_ID: &str = "function-version-id";
/// The header that requests a session without a call.
pub const ABSORB: &str = "x-nvcf-absorb";
/// Set in the response to an absorbed call if the node has no quorum, so that it can't protect the session's slot.
pub const NO_QUORUM: &str = "x-pontoon-no-quorum";
/// The header of the absorbed calls with which `pontoon connect` keeps a session while its user makes no calls (C-ABS-4).
pub const KEEPALIVE: &str = "x-pontoon-keepalive";
/// Set in the response to an absorbed call if a token or `--session-key subject` selects the session, so that other clients share it.
pub const SESSION_SHARED: &str = "x-pontoon-session-shared";
/// The header that keeps a session's name, or [`ABSORB`], from excluding the stateless versions of a function.
pub const SESSION_OPTIONAL: &str = "x-pontoon-session-optional";
/// The header that requests a reconnect window.
pub const WINDOW: &str = "x-nvcf-reconnect-window-secs";
/// The header that extends a call's wait for a worker.
pub const POLL_SECONDS: &str = "nvcf-poll-seconds";
/// The header that routes stateless calls with the same value to the same worker.
pub const AFFINITY: &str = "x-pontoon-affinity";
/// The header that chooses the worker of a stateless call.
pub const WORKER: &str = "x-pontoon-worker";
/// gRPC's deadline.
pub const TIMEOUT: &str = "grpc-timeout";

/// The header that gets or creates a session by its name.
pub const SESSION_NAME: &str = "x-pontoon-session";

/// The header that says why a call has timed out in its queue.
pub const REASON: &str = "x-pontoon-reason";

/// The header in which an HTTP/1.1 server states its idle timeout.
pub const KEEP_ALIVE: http::HeaderName = http::HeaderName::from_static("keep-alive");

/// The header in which the clients of Azure OpenAI send their key.
pub const API_KEY: &str = "api-key";
