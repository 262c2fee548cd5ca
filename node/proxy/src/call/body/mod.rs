//! Reads the body of a request that is routed by it, once and on demand (C-API-3). The [`buffer`] holds it within the node's
//! [`buffer_budget`].

pub(super) mod buffer;
pub(super) mod buffer_budget;

use super::Call;
use super::exchange::Exchange;
use super::stop::Stop;
use buffer::Limits;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{Method, request};
use pontoon_auth::Caller;
use pontoon_llm::{Fields, Reading};
use pontoon_net::tasks;
use pontoon_proto::fault::Fault;
use pontoon_scheduler::SessionService;
use std::sync::Arc;

/// The maximum size of a body that is routed by its content.
pub(super) const BODY_MAX: usize = 32 << 20;

/// Larger bodies are parsed on another thread, because that would delay other calls for more than a millisecond.
const PARSED_INLINE_MAX: usize = 256 << 10;

/// The node's knowledge of a request's body. The exchange has its bytes.
pub(super) struct Body {
    /// False if it is known to be empty.
    pub(super) exists: bool,
    fields: Option<Box<Fields>>,
}

impl Body {
    pub(super) fn unread(exchange: &Exchange) -> Self {
        Self {
            exists: exchange.has_body(),
            fields: None,
        }
    }

    /// The fields of the body, or of the query if there is none; `None` until they are read.
    pub(super) fn fields(&self) -> Option<&Fields> {
        self.fields.as_deref()
    }

    pub(super) fn model(&self) -> Option<&Arc<str>> {
        self.fields()?.model.as_ref()
    }
}

pub(super) fn is_compressed(request: &request::Parts) -> bool {
    let mut codings = request.headers.get_all(CONTENT_ENCODING).iter();
    codings.any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"identity"))
}

pub(super) async fn read<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    caller: &Caller,
    limits: Limits,
) -> Result<Body, Stop> {
    let parts = call.parts;
    let mut fields = Fields::unread(Reading::Ambiguous);
    if parts.method == Method::CONNECT || !exchange.has_body() {
        fields = pontoon_llm::fields_in_query(parts.uri.query().unwrap_or_default());
    } else {
        let user = (caller.tenant, caller.owner);
        let body = buffer::read(call, exchange, user, BODY_MAX, limits).await?;
        // With conflicting content types, the worker might use a different one than the node.
        let content_type = parts.headers.get(CONTENT_TYPE).cloned();
        let mut types = parts.headers.get_all(CONTENT_TYPE).iter();
        if types.all(|one| Some(one) == content_type.as_ref()) {
            let length = body.len();
            let has_prompt = call.route.has_prompt();
            let change = call.route.change().filter(|_| !is_compressed(parts));
            let parse = move || {
                let content_type = content_type.as_ref().and_then(|value| value.to_str().ok());
                let mut fields = pontoon_llm::fields_in_body(
                    content_type.unwrap_or_default(),
                    &body,
                    has_prompt,
                );
                if let Some(change) = change.filter(|_| fields.reading == Reading::Complete) {
                    fields.change = pontoon_llm::read_change(change, &body);
                }
                fields
            };
            fields = if length <= PARSED_INLINE_MAX {
                parse()
            } else {
                tasks::blocking(parse).await.map_err(|_| Fault::Internal)?
            };
        }
    }
    fields.model.take_if(|model| model.is_empty());
    Ok(Body {
        exists: exchange.has_body(),
        fields: Some(Box::new(fields)),
    })
}
