//! Decides about a health check whose credential selects one function, by the health of that function (C-HLT-2).

use super::probe::CHECK;
use crate::call::Call;
use crate::call::acquire::request;
use crate::call::authenticate::authenticate;
use crate::call::body::Body;
use crate::call::progress::Progress;
use crate::call::select::{self, Selected, admit};
use crate::call::stop::Stop;
use pontoon_net::clock;
use pontoon_scheduler::SessionService;
use pontoon_tunnel::CallKind;

/// Succeeds if a worker responds to the check. Other credentials get the health of the node.
pub(in crate::call) async fn check<J: SessionService>(
    call: &Call<'_, J>,
    body: &Body,
    progress: &mut Progress<'_>,
) -> Result<(), Stop> {
    let Ok(identity) = authenticate(call, progress).await else {
        call.connection.wasted_calls.grows();
        return Err(Stop::Health(true));
    };
    let caller = &identity.caller;
    let function = caller.only_function().ok_or(Stop::Health(true))?;
    let selected = select::authorize(call, &identity, body, progress).await;
    let catalog = call.cx.catalog.state();
    let (terms, may_forward) = match selected {
        Ok(Selected::Function(selection)) => (selection.terms, true),
        // The rules of its key may exclude this path.
        _ => match admit::admit(&catalog, caller, function, None, false, &call.head) {
            Ok(terms) if !catalog.suspended(caller.tenant) => (terms, false),
            _ => return Err(Stop::Health(false)),
        },
    };
    let kind = if call.parts.uri.path() == CHECK {
        CallKind::Grpc
    } else {
        CallKind::Plain
    };
    let request = request::for_slot(call, caller, &terms, kind, clock::now());
    if !terms.is_active() || !call.cx.balancer.has_ready_worker(&request) {
        return Err(Stop::Health(false));
    }
    let is_forwarded = may_forward && terms.versions.iter().all(|one| catalog.stateless(one.id));
    is_forwarded.then_some(()).ok_or(Stop::Health(true))
}
