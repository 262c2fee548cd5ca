//! Names of the headers by which a call says what it wants; a WebSocket says the same in its protocol list.

/// The header with our credential where the worker wants the usual one for itself.
pub const CREDENTIAL: &str = "x-pontoon-authorization";
/// The header that names a session, both ways.
pub const REQUEST_ID: &str = "nvcf-reqid";
/// The header that names a function.
pub const FUNCTION_ID: &str = "function-id";
/// The header that names a version.
pub const VERSION_ID: &str = "function-version-id";
/// The header that asks for a session without a call.
pub const ABSORB: &str = "x-nvcf-absorb";
/// The header that asks for a reconnect window.
pub const WINDOW: &str = "x-nvcf-reconnect-window-secs";
/// The header whose value keeps calls without sessions together.
pub const AFFINITY: &str = "x-pontoon-affinity";
/// gRPC's deadline.
pub const TIMEOUT: &str = "grpc-timeout";

/// The header that gets or creates a session by its name.
pub const SESSION_NAME: &str = "x-pontoon-session";

/// The header that says why a call has timed out in its queue.
pub const REASON: &str = "x-pontoon-reason";

/// The header in which an HTTP/1.1 server states its idle timeout.
pub const KEEP_ALIVE: http::HeaderName = http::HeaderName::from_static("keep-alive");

/// The header in which Anthropic's clients send their key.
pub const X_API_KEY: &str = "x-api-key";

/// The header in which the clients of Azure OpenAI send their key.
pub const API_KEY: &str = "api-key";
