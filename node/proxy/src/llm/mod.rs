//! The routes, requests and responses of LLM servers.

pub(crate) mod fields;
pub(crate) mod management;
pub(crate) mod multipart;
pub(crate) mod prompt;
pub(crate) mod route;
pub(crate) mod tokens;

/// The prefix of the paths of OpenAI's API.
pub(crate) const API: &str = "/v1/";

/// The path of its list of models.
pub(crate) const MODELS: &str = "/v1/models";

/// The collections below `/v1/` whose objects a worker stores.
const KINDS: [&str; 4] = ["responses", "videos", "files", "batches"];
