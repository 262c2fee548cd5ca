//! Passes a call that a retired process has carried to its end to the active process, which counts it. Its usage arrives separately.

use crate::telemetry::counters::Counters;
use pontoon_auth::Caller;
use pontoon_health::{Finished, Interruption, Outcome};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RequestId, WorkerId};
use pontoon_proto::reload::{CallSummary, id_bytes};
use std::time::Duration;

pub(super) fn to_message(call: &Finished) -> Box<CallSummary> {
    let micros = |time: Duration| time.as_micros() as u64;
    let [worker_name, worker_host] = call.worker_names.clone().unwrap_or_default();
    Box::new(CallSummary {
        outcome: call.outcome.label().to_owned(),
        model: call.model.as_deref().unwrap_or_default().to_owned(),
        duration_us: micros(call.duration),
        first_byte_us: call.first_byte.map(micros),
        first_data_us: call.first_data.map(micros),
        queued_us: call.queued.map(micros),
        tokens: call.tokens.to_vec(),
        bytes_up: call.bytes.0,
        bytes_down: call.bytes.1,
        was_served: call.was_served(),
        is_doubtful: call.is_doubtful,
        names_worker: call.worker.is_some(),
        cause: call.reason.to_string(),
        status: call.status.into(),
        grpc_status: call.grpc_status.map(u32::from),
        id: id_bytes(call.id.map(RequestId::to_bytes)),
        trace: id_bytes(call.trace),
        worker_name: worker_name.to_string(),
        worker_host: worker_host.to_string(),
        may_be_of_request: call.may_be_of_request,
        fault: match call.interruption {
            Some(Interruption::Fault(fault)) => fault.row().label.to_owned(),
            _ => String::new(),
        },
        is_cancelled: call.interruption == Some(Interruption::Cancelled),
        is_broken: call.interruption == Some(Interruption::Broken),
    })
}

pub(crate) fn count_carried(
    counters: &Counters,
    call: &CallSummary,
    caller: &Caller,
    function: FunctionId,
    session: RequestId,
    worker: Option<WorkerId>,
) {
    let Some(outcome) = Outcome::from_label(&call.outcome) else {
        return;
    };
    let fault = Fault::ALL
        .into_iter()
        .find(|fault| fault.row().label == call.fault);
    let model = (!call.model.is_empty()).then(|| call.model.as_str().into());
    let finished = Finished {
        id: RequestId::from_slice(&call.id),
        session: Some(session),
        trace: call.trace[..].try_into().ok(),
        tenant: Some(caller.tenant),
        user: Some(caller.user_id()),
        user_name: caller.user(),
        function: Some(function),
        asked_function: Some(function),
        asked_model: model.clone(),
        model,
        worker: worker.filter(|_| call.names_worker),
        worker_names: Some([&call.worker_name, &call.worker_host].map(|name| name.as_str().into())),
        interruption: fault
            .map(Interruption::Fault)
            .or(call.is_cancelled.then_some(Interruption::Cancelled))
            .or(call.is_broken.then_some(Interruption::Broken)),
        status: call.status as u16,
        grpc_status: call.grpc_status.map(|code| code as u8),
        reason: call.cause.clone().into(),
        is_doubtful: call.is_doubtful,
        may_be_of_request: call.may_be_of_request,
        duration: Duration::from_micros(call.duration_us),
        first_byte: call.first_byte_us.map(Duration::from_micros),
        first_data: call.first_data_us.map(Duration::from_micros),
        queued: call.queued_us.map(Duration::from_micros),
        bytes: (call.bytes_up, call.bytes_down),
        tokens: call.tokens.first_chunk().copied().unwrap_or_default(),
        ..Finished::new(outcome)
    };
    super::count::count(counters, finished, false);
}
