//! The admin request behind `pontoon calls` and the console's lists of calls: merges the recent calls of all nodes (O-CAL-1).

use super::{Context, lookup, status, view};
use futures::FutureExt as _;
use pontoon_health::{RECENT_CALLS_LISTED_MAX as LISTED_MAX, call_id, merge_rejections};
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_proto::peer::{CallResult, CallsRequest, RecentCall};
use pontoon_raft::catalog::Catalog;
use std::cmp::Reverse;
use std::time::Duration;
use tonic::Status;

/// The default number of calls in a reply.
const LISTED: u32 = 100;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The results by their names in the API.
const RESULTS: [(&str, CallResult); 5] = [
    ("ok", CallResult::Ok),
    ("cancelled", CallResult::Cancelled),
    ("client_error", CallResult::ClientError),
    ("rejected", CallResult::Rejected),
    ("failed", CallResult::Failed),
];

impl Context {
    pub(crate) async fn list_calls(
        &self,
        request: &pb::ListCallsRequest,
    ) -> Result<pb::ListCallsReply, Status> {
        let limit = match request.limit {
            0 => LISTED,
            asked => asked.min(LISTED_MAX),
        };
        // One more shows whether the list is complete.
        let query = self.calls_request(request, limit + 1)?;
        let at = |node| {
            let reply = self
                .peers
                .answers(node)
                .then(|| self.peers.calls_at(node, query.clone(), RESPONSE_TIMEOUT));
            futures::future::OptionFuture::from(reply).map(|reply| reply?.ok())
        };
        let own = self.activity.traffic.recent.list(&query);
        let replies = self.with_other_nodes(own, at).await;
        let catalog = self.catalog();
        let mut reply = pb::ListCallsReply::default();
        let mut calls = Vec::new();
        for (node, of_node) in replies {
            let name = view::node_name(&catalog, node);
            let Some(of_node) = of_node else {
                reply.unheard.push(name);
                continue;
            };
            reply.unidentified += of_node.unidentified;
            reply.since_unix_ms.insert(name, of_node.since_unix_ms);
            calls.extend(of_node.calls.into_iter().map(|call| (node, call)));
        }
        calls.sort_by_key(|(_, call)| Reverse(call.ended_unix_ms));
        if query.id.is_empty() {
            merge_rejections(&mut calls, |(_, call)| call);
        }
        reply.has_more = calls.len() > limit as usize;
        let listed = calls.into_iter().take(limit as usize);
        reply.calls.extend(
            listed.map(|(node, call)| describe(&catalog, view::node_name(&catalog, node), call)),
        );
        Ok(reply)
    }

    fn calls_request(
        &self,
        request: &pb::ListCallsRequest,
        limit: u32,
    ) -> Result<CallsRequest, Status> {
        let mut query = CallsRequest {
            user: request.user.clone(),
            slower_us: request.slower_ms.saturating_mul(1_000),
            limit,
            ..CallsRequest::default()
        };
        if !request.id.is_empty() {
            query.id = call_id(request.id.trim().as_bytes())
                .to_bytes()
                .to_vec()
                .into();
        }
        if !request.tenant.is_empty() {
            query.tenant = self
                .tenant_named(&request.tenant)?
                .to_bytes()
                .to_vec()
                .into();
        }
        if !request.function.is_empty() {
            let function = lookup::function_named(&self.catalog(), &request.function)?;
            let function = function.ok_or_else(|| {
                Status::not_found(format!(
                    "there is no function {:?}: see `pontoon function list`",
                    request.function
                ))
            })?;
            query.function = function.to_bytes().to_vec().into();
        }
        for name in &request.results {
            let (_, result) = RESULTS
                .iter()
                .find(|(known, _)| known == name)
                .ok_or_else(|| {
                    Status::invalid_argument(
                        "results must be ok, cancelled, client_error, rejected or failed",
                    )
                })?;
            query.push_results(*result);
        }
        Ok(query)
    }
}

fn describe(catalog: &Catalog, node: String, call: RecentCall) -> pb::RecentCall {
    let tenant = TenantId::from_slice(&call.tenant).and_then(|id| catalog.tenant(id));
    let function = FunctionId::from_slice(&call.function).and_then(|id| catalog.function(id));
    let result = RESULTS.iter().find(|(_, result)| *result == call.result());
    pb::RecentCall {
        time_unix_ms: call.ended_unix_ms,
        count: call.count,
        id: view::id_text(&call.id),
        node,
        tenant: tenant.map(|tenant| tenant.name.clone()).unwrap_or_default(),
        function: function
            .map(|one| catalog.qualified_name(one.id))
            .unwrap_or_default(),
        function_id: view::id_text(&call.function),
        machine: status::machine_name(&call.worker, &call.host).to_owned(),
        result: result.map_or("", |(name, _)| name).to_owned(),
        status: match (call.grpc_status, call.status) {
            (Some(code @ 1..), _) => format!("gRPC {code}"),
            (_, 0) => String::new(),
            (_, status) => status.to_string(),
        },
        user: call.user,
        model: call.model,
        worker: call.worker,
        reason: call.reason,
        queue_us: call.queued_us,
        first_byte_us: call.first_byte_us,
        total_us: call.duration_us,
        input_tokens: call.input_tokens,
        output_tokens: call.output_tokens,
    }
}
