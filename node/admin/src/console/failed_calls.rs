//! Gathers the last failed calls of all nodes, for the web console (O-CON-2).

use super::graphs::traffic_of_all_nodes;
use pontoon_health::FAILED_CALLS_MAX;
use pontoon_proto::id::FunctionId;
use pontoon_proto::peer as pb;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct FailedCall {
    ago_ms: u64,
    user: String,
    function: String,
    model: String,
    /// The name of its worker.
    name: String,
    host: String,
    status: String,
    reason: String,
}

/// Newest first.
pub(super) async fn gather(admin: &crate::Context) -> Vec<FailedCall> {
    let request = pb::TrafficRequest::default();
    let replies = traffic_of_all_nodes(admin, &request).await.into_iter();
    let replies = replies.filter_map(|(_, reply)| reply);
    let mut calls = Vec::from_iter(replies.flat_map(|reply| reply.failed_calls));
    calls.sort_by_key(|call| call.ago_ms);
    let catalog = admin.catalog();
    let row = |call: pb::FailedCall| {
        let function = FunctionId::from_slice(&call.function).and_then(|id| catalog.function(id));
        FailedCall {
            ago_ms: call.ago_ms,
            user: call.user,
            function: function
                .map(|one| catalog.qualified_name(one.id))
                .unwrap_or_default(),
            model: call.model,
            name: call.worker,
            host: call.host,
            status: call.status,
            reason: call.reason,
        }
    };
    calls.into_iter().take(FAILED_CALLS_MAX).map(row).collect()
}
