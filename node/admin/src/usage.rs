//! The admin request behind `pontoon usage`: sums the daily totals of all nodes (O-USE-2).

use super::{Context, view};
use futures::FutureExt as _;
use pontoon_health::{
    DAY, USAGE_DAYS_KEPT as DAYS_KEPT, USAGE_OTHER, USAGE_ROWS_MAX as ROWS_MAX, UsageTable as Table,
};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, KeyId, TenantId};
use pontoon_proto::peer::{UsageRequest, UsageRow};
use pontoon_raft::catalog::Catalog;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// How long a node may take to read its files and respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Context {
    pub(crate) async fn usage(
        &self,
        request: &pb::GetUsageRequest,
    ) -> Result<pb::UsageReply, Status> {
        let since = request.since_seconds.min(DAYS_KEPT * DAY);
        let mut query = UsageRequest {
            from_day: clock::unix_seconds().saturating_sub(since) / DAY,
            ..Default::default()
        };
        for field in &request.by {
            *match field.as_str() {
                "user" => &mut query.by_user,
                "key" => &mut query.by_key,
                "function" => &mut query.by_function,
                "model" => &mut query.by_model,
                _ => {
                    return Err(Status::invalid_argument(
                        "by must be user, key, function or model",
                    ));
                }
            } = true;
        }
        let own = self.activity.traffic.daily.read(query.clone()).await;
        let own = own
            .inspect_err(|error| tracing::warn!(%error, "cannot read the usage totals"))
            .ok();
        let at = |node| {
            self.peers
                .usage_at(node, query.clone(), RESPONSE_TIMEOUT)
                .map(|reply| Some(reply.ok()))
        };
        let replies = self.with_other_nodes(own, at).await;
        let catalog = self.catalog();
        let mut sums = Table::new(ROWS_MAX);
        let mut unheard = Vec::new();
        for (node, reply) in replies {
            match reply.flatten() {
                Some(reply) => sums.extend(&reply.rows, Some(&query)),
                None => unheard.push(view::node_name(&catalog, node)),
            }
        }
        let mut rows = sums.rows();
        rows.sort_by_key(|row| Reverse((row.slot_us, row.calls)));
        // If users share a subject, it has the highest of their values.
        let mut spent = BTreeMap::<_, [u64; 2]>::new();
        for (tenant, owner, subject, values) in self.activity.budgets.spending() {
            let known = spent
                .entry((tenant, subject.is_empty().then_some(owner), subject))
                .or_default();
            *known = [0, 1].map(|at| known[at].max(values[at]));
        }
        let describe = |row: UsageRow| {
            let tenant = TenantId::from_slice(&row.tenant)
                .filter(|_| query.by_user && row.subject != USAGE_OTHER);
            let limit = tenant
                .map(|tenant| catalog.limit_of_user(tenant, &row.subject))
                .unwrap_or_default();
            let key = KeyId::from_slice(&row.key).and_then(|id| catalog.key(id));
            let owner = key
                .filter(|_| row.subject.is_empty())
                .map(|key| pontoon_auth::key_owner(key));
            let used = tenant
                .and_then(|tenant| spent.get(&(tenant, owner, Arc::from(row.subject.as_str()))));
            let [tokens, calls] = used.copied().unwrap_or_default();
            pb::Usage {
                budget_tokens: limit.tokens.unwrap_or(0),
                budget_tokens_used: limit.tokens.map_or(0, |_| tokens),
                rate: limit.rate.unwrap_or(0),
                rate_used: limit.rate.map_or(0, |_| calls),
                ..with_names(&catalog, &query, row)
            }
        };
        Ok(pb::UsageReply {
            rows: rows.into_iter().map(describe).collect(),
            since_unix: query.from_day * DAY,
            unheard,
        })
    }
}

/// A record that has been deleted is named by its id.
fn with_names(catalog: &Catalog, query: &UsageRequest, row: UsageRow) -> pb::Usage {
    let tenant = TenantId::from_slice(&row.tenant).and_then(|id| catalog.tenant(id));
    let function = FunctionId::from_slice(&row.function).and_then(|id| catalog.function(id));
    let key = KeyId::from_slice(&row.key).and_then(|id| catalog.key(id));
    pb::Usage {
        tenant: tenant.map_or_else(|| view::id_text(&row.tenant), |tenant| tenant.name.clone()),
        user: match key {
            _ if query.by_user => {
                pontoon_auth::user_name(&row.subject, KeyId::from_slice(&row.key))
            }
            Some(key) => key.subject.clone(),
            None => row.subject,
        },
        key_id: view::id_text(&row.key),
        qualified_function: function
            .map(|function| catalog.qualified_name(function.id))
            .unwrap_or_default(),
        function: function.map_or_else(
            || view::id_text(&row.function),
            |function| function.name.clone(),
        ),
        model: if query.by_model && row.model.is_empty() {
            "other".to_owned()
        } else {
            row.model
        },
        calls: row.calls,
        failures: row.failures,
        rejections: row.rejections,
        slot_seconds: (row.slot_us / 1_000) as f64 / 1e3,
        input_tokens: row.input_tokens,
        cached_tokens: row.cached_tokens,
        output_tokens: row.output_tokens,
        calls_without_tokens: row.calls_without_tokens,
        estimated_tokens: row.estimated_tokens,
        ..pb::Usage::default()
    }
}
