//! Simulated tests of calls as clients see them: sessions, placement, queueing, stateless functions, the OpenAI API, errors and
//! access control. Each module is a topic, and `support` has their fixture and mocks.

pub mod support;

mod allow;
mod authority;
mod browser_links;
mod catalog_file;
mod commands;
mod conversations;
mod defaults;
mod ejection;
mod ending;
mod errors;
mod findings;
mod forwarding;
mod function_names;
mod isolation;
mod lost_machines;
mod models;
mod objects;
mod openai;
mod own_requests;
mod pins;
mod placement;
mod pool;
mod private;
mod probes;
mod queue;
mod regions;
mod revocation;
mod rollouts;
mod routing;
mod scaling;
mod server_keys;
mod session_headers;
mod session_names;
pub mod session_tokens;
mod sessions;
pub mod sharing;
mod small_lab;
mod stalls;
mod stateless;
mod trusts;
mod turns;
mod usage;
mod withdrawal;
mod worker_keys;
