//! The admin request behind `pontoon calls` and the console's lists of calls: merges the recent calls of all nodes (O-CAL-1).

use super::{Context, lookup, view};
use futures::FutureExt as _;
use pontoon_health::{RECENT_CALLS_LISTED_MAX as LISTED_MAX, call_id, merge_rejections};
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, RequestId, TenantId, WorkerId};
use pontoon_proto::peer::{CallResult, CallsRequest, RecentCall, Search};
use pontoon_raft::catalog::Catalog;
use std::cmp::Reverse;
use std::time::Duration;
use tonic::Status;

/// The default number of calls in a reply.
const LISTED: u32 = 100;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The results by their names in the API.
const RESULTS: [(&str, CallResult); 6] = [
    ("open", CallResult::Open),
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
        self.search_calls(request, None).await
    }

    /// As [`Self::list_calls`], for those that match a search.
    pub(crate) async fn search_calls(
        &self,
        request: &pb::ListCallsRequest,
        search: Option<Search>,
    ) -> Result<pb::ListCallsReply, Status> {
        let limit = match request.limit {
            0 => LISTED,
            asked => asked.min(LISTED_MAX),
        };
        // One more shows whether the list is complete.
        let mut query = CallsRequest {
            search,
            ..self.calls_request(request, limit + 1)?
        };
        let name = &request.session_name;
        if !name.is_empty() {
            let ids = self
                .sessions_named(&Search::new(&format!("\"{name}\"")), |own| {
                    own.trim_end() == name
                })
                .await;
            if ids.is_empty() {
                return Err(Status::not_found(format!(
                    "no current or recent session has the name {name:?}: see `pontoon session list`"
                )));
            }
            query.sessions = ids.into_iter().map(Into::into).collect();
        }
        let at = |node| {
            let reply = self
                .peers
                .answers(node)
                .then(|| self.peers.calls_at(node, query.clone(), RESPONSE_TIMEOUT));
            futures::future::OptionFuture::from(reply).map(|reply| reply?.ok())
        };
        let own = (self.calls)(&query);
        let replies = self.with_other_nodes(own, at).await;
        let catalog = self.catalog();
        let mut reply = pb::ListCallsReply::default();
        let mut calls = Vec::new();
        let is_searched = query
            .search
            .as_ref()
            .is_some_and(|search| !search.text.is_empty());
        let has_filters = is_searched
            || !query.sessions.is_empty()
            || query.from_unix_ms > 0
            || query.until_unix_ms > 0;
        for (node, of_node) in replies {
            let name = view::node_name(&catalog, node);
            let Some(of_node) = of_node.filter(|of_node| of_node.knows_filters || !has_filters)
            else {
                reply.unheard.push(name);
                continue;
            };
            reply.unidentified += of_node.unidentified;
            reply.since_unix_ms.insert(name, of_node.since_unix_ms);
            calls.extend(of_node.calls.into_iter().map(|call| (node, call)));
        }
        calls.sort_by_key(|(_, call)| {
            Reverse((call.result() == CallResult::Open, call.ended_unix_ms))
        });
        if query.id.is_empty() {
            merge_rejections(&mut calls, |(_, call)| call);
        }
        reply.has_more = calls.len() > limit as usize;
        // Open calls come first, but leave half of the list to the others.
        let open = calls.partition_point(|(_, call)| call.result() == CallResult::Open);
        let room = limit as usize - (calls.len() - open).min(limit as usize / 2);
        calls.drain(open.min(room)..open);
        let directories = self.directories("")?;
        let listed = calls
            .into_iter()
            .take(limit as usize)
            .map(|(node, mut call)| {
                // A call in flight has only the id of its worker.
                let id = WorkerId::from_slice(&call.worker_id).filter(|_| call.worker.is_empty());
                if let Some(worker) = id.and_then(|id| {
                    directories
                        .iter()
                        .find_map(|directory| directory.worker(id))
                }) {
                    call.worker = worker.name.to_string();
                    call.host = worker
                        .host
                        .as_ref()
                        .map(|host| host.name.clone())
                        .unwrap_or_default();
                }
                (node, call)
            });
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
            includes_open: request.includes_open,
            from_unix_ms: request.from_unix_ms,
            until_unix_ms: request.until_unix_ms,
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
                        "results must be ok, cancelled, client_error, rejected, failed or open",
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
        session_id: RequestId::from_slice(&call.session)
            .filter(|id| id.region().is_some() && call.result() != CallResult::Rejected)
            .map(|id| id.to_string())
            .unwrap_or_default(),
        id: view::id_text(&call.id),
        node,
        tenant: tenant.map(|tenant| tenant.name.clone()).unwrap_or_default(),
        function: function
            .map(|one| catalog.qualified_name(one.id))
            .unwrap_or_default(),
        function_id: view::id_text(&call.function),
        machine: view::machine_name(&call.worker, &call.host).to_owned(),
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
