//! Support for the call tests: the [`Fixture`], an [`Http`] client, a web [`App`] as a worker, and two mock servers that
//! validate credentials: an identity [`Provider`] and an [`Authority`].

mod app;
mod authority;
mod fixture;
mod http2;
mod jar;
mod llm;
mod ollama;
mod provider;
mod server;

pub use app::App;
pub use authority::Authority;
pub use fixture::{Fixture, Key};
pub use http2::{Http, Reply};
pub use jar::Jar;
pub use llm::Llm;
pub use ollama::{Ollama, Pull};
pub use provider::{Provider, trust};
pub use server::serve;

use pontoon_sim::{Function, Response, millis};
use serde_json::Value;
use std::time::Duration;

/// The members of a cluster of one node.
pub const ONE_NODE: [(&str, &str); 1] = [("n1", "eu")];

/// A UUID that names nothing.
pub const UNKNOWN_ID: &str = "67e55044-10b1-426f-9247-bb680e5fe0c8";

/// Opens, finds or ends a session without a call to its worker.
pub const ABSORB: (&str, &str) = ("x-nvcf-absorb", "true");

/// The worker holds such a call until `Worker::release`.
pub const HOLD: (&str, &str) = ("x-hold", "true");

pub const INVALID_CREDENTIAL: &str = "invalid credential";
pub const NO_FUNCTION: &str = "function not found";
pub const NO_SESSION: &str = "no existing session found";
pub const NO_WORKER: &str = "failed to establish link to worker";
pub const NOT_AUTHORIZED: &str = "not authorized to invoke function";

pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// The headers of a call that names no version, followed by `more`.
pub fn any_version<'a>(function: &'a Function, more: Headers<'a>) -> Vec<(&'a str, &'a str)> {
    let own = [
        ("authorization", &*function.bearer),
        ("function-id", &*function.function),
    ];
    [&own, more].concat()
}

/// The same function, called with another key or token.
pub fn with_credential(function: &Function, credential: &str) -> Function {
    Function {
        bearer: format!("Bearer {credential}"),
        ..function.clone()
    }
}

/// The cookie that names a session.
pub fn cookie(id: &str) -> String {
    format!("nvcf-request-id={id}")
}

/// All values of `set-cookie`.
pub fn set_cookies(response: &Response) -> Vec<&str> {
    let values = response.headers.get_all("set-cookie").iter();
    values.map(|value| value.to_str().expect("text")).collect()
}

#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

/// Asserts that a timeout has expired on time. The margin is for a few packets.
#[track_caller]
pub fn assert_took(elapsed: Duration, timeout: Duration) {
    assert!(
        (timeout..timeout + millis(20)).contains(&elapsed),
        "{elapsed:?} instead of {timeout:?}"
    );
}

/// The only header of a client that names no function.
pub fn bearer_only(function: &Function) -> [(&str, &str); 1] {
    [("authorization", &function.bearer)]
}

/// The header that names a session.
pub const NAME: &str = "x-pontoon-session";

/// The flags of a stateless version, and of one whose sessions end with their connection.
pub const BOTH_KINDS: [&str; 2] = ["--stateless", "--window=0s"];
