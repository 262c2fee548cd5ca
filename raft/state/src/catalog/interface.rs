//! The *interface* of a version: the parts of a request, such as OpenAI's `model` field or a query parameter, that name
//! its function and session in place of Pontoon's own headers.

use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use crate::format::ISOLATION_FORMAT;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The interface of a version. Exports contain the names of these fields and variants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Interface {
    /// The API that its workers serve.
    pub api: Option<Api>,
    /// The header, in lower case, in which its workers issue session ids of their own.
    pub session_header: Option<String>,
    /// The part of a request that has the name of its session.
    pub session_key: Option<SessionKey>,
}

/// An API whose requests are routed by their content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Api {
    /// Requests under `/v1/` name their function in `model`.
    Openai,
}

/// The part of a request that has the name of its session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SessionKey {
    /// A query parameter.
    Query(String),
    /// A header, in lower case.
    Header(String),
    /// A segment of the path, counted from 1. Needs format 8.
    Path(u8),
    /// No part: each owner has one session. Needs format 8.
    Subject,
}

impl fmt::Display for SessionKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SessionKey::Query(name) => write!(f, "query:{name}"),
            SessionKey::Header(name) => write!(f, "header:{name}"),
            SessionKey::Path(segment) => write!(f, "path:{segment}"),
            SessionKey::Subject => f.write_str("subject"),
        }
    }
}

/// For the audit trail.
impl fmt::Display for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            self.api.map(|Api::Openai| "API openai".to_owned()),
            self.session_header
                .as_ref()
                .map(|header| format!("session header {header}")),
            self.session_key
                .as_ref()
                .map(|key| format!("session key {key}")),
        ];
        f.write_str(&Vec::from_iter(parts.into_iter().flatten()).join(", "))
    }
}

impl Catalog {
    pub(super) fn validate_interface(&self, interface: &Interface) -> Outcome {
        if let Some(header) = &interface.session_header {
            valid::name("the name of a session header", header)?;
        }
        match &interface.session_key {
            Some(SessionKey::Query(name) | SessionKey::Header(name)) => {
                valid::name("the name of a session key", name)
            }
            Some(SessionKey::Path(_) | SessionKey::Subject) => {
                self.in_format(ISOLATION_FORMAT, "this session key needs")
            }
            None => ensure(*interface != Interface::default(), || {
                "an interface must not be empty".to_owned()
            }),
        }
    }
}
