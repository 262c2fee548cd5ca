//! Responds to a health check whose credential selects one function with the health of that function (C-HLT-2).

use super::{LocalResponse, check, finish, health, lacks_host, names_a_function, text};
use crate::call::Call;
use crate::call::authorize::Authorized;
use crate::call::select::admit;
use crate::session::SessionService;
use crate::tunnel::CallKind;
use http::{Method, StatusCode, request};
use pontoon_net::clock;
use pontoon_proto::head::Head;
use pontoon_proto::key;

const CHECK: &str = "/grpc.health.v1.Health/Check";

/// The beginning of a JSON object in base64.
const JWT_PREFIX: &str = "ey";

/// Whether a path is a method of gRPC's health or reflection service. Tools call those beside the call that they need a slot for.
pub(in crate::call) fn is_health_or_reflection(path: &str) -> bool {
    matches!(
        path,
        CHECK
            | "/grpc.health.v1.Health/List"
            | "/grpc.health.v1.Health/Watch"
            | "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"
            | "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
    )
}

/// Whether a request is a health check that names no function, and has a key, a session token or a JWT.
pub(in crate::call) fn has_credential(request: &request::Parts) -> bool {
    let is_check = match request.uri.path() {
        "/health" => matches!(request.method, Method::GET | Method::HEAD),
        path => path == CHECK && request.method == Method::POST,
    };
    is_check && !names_a_function(request) && !lacks_host(request) && {
        let head = Head::read(&request.headers);
        head.credential
            .into_iter()
            .chain(head.api_key)
            .any(|one| one.starts_with(key::PREFIX) || one.starts_with(JWT_PREFIX))
    }
}

pub(in crate::call) fn response(request: &request::Parts, is_serving: bool) -> LocalResponse {
    let response = match request.uri.path() {
        CHECK => check(is_serving),
        _ if is_serving => (health(true), None),
        _ => (
            text(StatusCode::SERVICE_UNAVAILABLE, "no worker is ready"),
            None,
        ),
    };
    finish(request, response)
}

impl<J: SessionService> Call<'_, J> {
    /// Whether to report the function as serving; `None` if its worker responds. Other credentials get the health of the node.
    pub(in crate::call) async fn probe(&mut self, head: &Head<'_>) -> Option<bool> {
        let (caller, terms, may_forward) = match self.authorize(head).await {
            Ok(Authorized::Call(caller, terms)) => (caller, terms, true),
            _ => {
                let Some(caller) = self.log.caller.clone() else {
                    self.connection.debt.grows();
                    return Some(true);
                };
                let Some(function) = caller.only_function() else {
                    return Some(true);
                };
                // The rules of its key may exclude this path.
                let catalog = self.cx.catalog.state();
                match admit::admit(&catalog, &caller, function, None, false, head) {
                    Ok(terms) if !catalog.suspended(caller.tenant) => (caller, terms, false),
                    _ => return Some(false),
                }
            }
        };
        let kind = if self.parts.uri.path() == CHECK {
            CallKind::Grpc
        } else {
            CallKind::Plain
        };
        let request = self.plain_request(&caller, &terms, kind, clock::now());
        if !terms.is_active() || !self.cx.balancer.has_ready_worker(&request) {
            return Some(false);
        }
        let catalog = self.cx.catalog.state();
        let is_forwarded =
            may_forward && terms.versions.iter().all(|one| catalog.stateless(one.id));
        (!is_forwarded).then_some(true)
    }
}
