//! `pontoon calls`: prints the recent calls of all nodes.

use super::client;
use super::nouns::{CallsArgs, Output};
use super::reply::{CommandResult, into_reply, note};
use super::table::{json, list};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use serde_json::json;

/// The number of calls in a table, and in other formats.
const ROWS: u32 = 50;
const ROWS_MAX: u32 = 1_000;

/// The characters of a model's name in the default table. A client chooses that name.
const MODEL_WIDTH: usize = 60;

pub(super) async fn run(args: CallsArgs) -> CommandResult {
    let api = &args.list.api;
    let results = [
        ("failed", args.failed),
        ("client_error", args.failed),
        ("rejected", args.rejected),
    ];
    let omitted = match (&args.id, &args.function) {
        (Some(_), _) => Some(
            "a call in flight is listed only by its session's id, and each node keeps only its last 500 calls with an unknown credential",
        ),
        (None, Some(_)) => Some(
            "calls that were rejected for their credential have no function: list them with --rejected alone",
        ),
        (None, None) => None,
    };
    let request = pb::ListCallsRequest {
        id: args.id.unwrap_or_default(),
        user: args.user.unwrap_or_default(),
        tenant: String::new(),
        session_name: args.name.unwrap_or_default(),
        from_unix_ms: args.at.map_or(0, |at| at * 1_000),
        until_unix_ms: args.at.map_or(0, |at| (at + 60) * 1_000),
        includes_open: true,
        function: args.function.unwrap_or_default(),
        slower_ms: args.slower.unwrap_or_default().as_millis() as u64,
        results: results
            .into_iter()
            .filter(|(_, is_wanted)| *is_wanted)
            .map(|(name, _)| name.to_owned())
            .collect(),
        limit: if api.output == Output::Table {
            ROWS
        } else {
            ROWS_MAX
        },
    };
    let reply = into_reply(api, client::connect(api).await?.list_calls(request).await)?;
    if !reply.unheard.is_empty() {
        note(&format!(
            "these nodes did not respond or are too old, so their calls are missing: {}",
            reply.unheard.join(", ")
        ));
    }
    if api.output == Output::Json {
        return Ok(json(&reply));
    }
    note(&reach(&reply));
    if let Some(omitted) = omitted.filter(|_| reply.calls.is_empty()) {
        note(omitted);
    }
    if args.rejected && reply.unidentified > 0 {
        note(&format!(
            "calls without a credential, or with one that this cluster has never known, are only counted, and found by their ids: {}",
            reply.unidentified
        ));
    }
    Ok(table(api.output, &reply.calls))
}

/// How far back the list is complete.
fn reach(reply: &pb::ListCallsReply) -> String {
    let latest = reply.since_unix_ms.iter().max_by_key(|(_, since)| **since);
    match latest {
        Some((node, since)) if !reply.has_more => {
            format!(
                "complete since {}, when the records of {node} begin",
                clock::utc(since / 1_000)
            )
        }
        _ => format!(
            "these are the newest {} calls: add a filter to see older ones",
            reply.calls.len()
        ),
    }
}

fn table(output: Output, calls: &[pb::RecentCall]) -> String {
    let is_wide = output == Output::Wide;
    let is_table = output == Output::Table;
    let has = |is_set: fn(&pb::RecentCall) -> bool| is_wide || calls.iter().any(is_set);
    let mut tenants = calls
        .iter()
        .map(|call| &call.tenant)
        .filter(|tenant| !tenant.is_empty());
    let has_tenants = tenants
        .next()
        .is_some_and(|first| tenants.any(|other| other != first));
    let columns = [
        ("time_unix_ms", true),
        ("id", is_wide),
        ("node", is_wide),
        ("user", true),
        ("tenant", is_wide || has_tenants),
        ("function", true),
        ("model", has(|call| !call.model.is_empty())),
        ("worker", has(|call| !call.machine.is_empty())),
        ("status", true),
        ("queue", has(|call| call.queue_us.is_some())),
        ("first_byte", has(|call| call.first_byte_us.is_some())),
        ("total", true),
        (
            "tokens",
            has(|call| call.input_tokens > 0 || call.output_tokens > 0),
        ),
        ("count", has(|call| call.count > 1)),
        ("reason", true),
    ];
    let columns = Vec::from_iter(
        columns
            .into_iter()
            .filter_map(|(name, is_shown)| is_shown.then_some(name)),
    );
    let rows = calls.iter().map(|call| {
        let mut row = json!(call);
        let input = call.input_tokens;
        let output = call.output_tokens;
        if let Some((end, _)) = call
            .model
            .char_indices()
            .nth(MODEL_WIDTH)
            .filter(|_| is_table)
        {
            row["model"] = json!(format!("{}...", &call.model[..end]));
        }
        if call.result == "open" {
            row["status"] = json!("open");
        }
        row["worker"] = json!(call.machine);
        row["queue"] = json!(call.queue_us.map(span));
        row["first_byte"] = json!(call.first_byte_us.map(span));
        row["total"] = json!(span(call.total_us));
        row["tokens"] =
            json!((input > 0 || output > 0).then(|| format!("{input} in, {output} out")));
        row
    });
    list(output, &Vec::from_iter(rows), &columns)
}

fn span(micros: u64) -> String {
    match micros {
        ..1_000_000 => format!("{} ms", micros / 1_000),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}
