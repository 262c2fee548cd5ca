//! Everything that Pontoon knows about the APIs of LLM servers. Pure.
//!
//! The [`table`] has a row for each endpoint. A [`route`] is the row of one request, and [`access`] decides whether it is open
//! without `--manage`. [`fields`] reads a request's model, its stored [`object`] and its [`prompt`]. [`lists`], [`progress`],
//! [`events`] and [`tokens`] read responses, and an [`estimate`] replaces missing counts.

mod access;
mod changes;
mod estimate;
mod events;
mod fields;
mod lists;
mod media_type;
mod multipart;
mod nesting;
mod object;
mod prefix;
mod progress;
mod prompt;
mod repeats;
mod route;
mod table;
mod tokens;
mod weight;

pub use access::{is_normal as is_normal_target, loads_model};
pub use changes::{ChangeFields, UNLOAD_BYTES_MAX, read as read_change, upload_path};
pub use estimate::Estimator;
pub use events::ErrorEvent;
pub use fields::{
    Fields, Reading, in_body as fields_in_body, in_query as fields_in_query,
    other_in_query as other_fields_in_query,
};
pub use lists::{
    MODELS, canonical as canonical_model, has_alias, names as listed_names, ollama_entries,
    ollama_list,
};
pub use media_type::MediaType;
pub use prefix::{PrefixHasher, Prefixes};
pub use progress::{error_line, final_error, has_success};
pub use prompt::Prompt;
pub use route::Route;
pub use table::{Class, List, ModelChange, Subject};
pub use tokens::{Report, TokenReader, Tokens};
