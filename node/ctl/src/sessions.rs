//! `pontoon session`: lists, shows and ends sessions.

use super::nouns::{EndSessions, Output, SessionVerb};
use super::reply::{CommandResult, into_reply, note, note_dry_run};
use super::table::{json, list_short, show};
use super::{client, explain, pages};
use pontoon_proto::admin as pb;

const CALL_SHORT: &[&str] = &["request_id", "node", "function_id", "subject"];

const SESSION_SHORT: &[&str] = &[
    "request_id",
    "name",
    "subject",
    "function",
    "version",
    "machine",
    "state",
    "age",
    "idle",
];

const SESSION: &[&str] = &[
    "request_id",
    "region",
    "state",
    "worker_id",
    "slot",
    "entered_at",
    "window_ms",
    "tenant_id",
    "function_id",
    "name",
    "subject",
    "key_id",
    "function",
    "version",
    "worker",
    "worker_host",
    "age",
    "idle",
];

const CALL: &[&str] = &[
    "request_id",
    "node",
    "tenant_id",
    "function_id",
    "subject",
    "key_id",
];

pub(super) async fn run(verb: SessionVerb) -> CommandResult {
    match verb {
        SessionVerb::List {
            region,
            name,
            user,
            limit,
            list: args,
        } => {
            let api = args.api;
            let request = pb::ListSessionsRequest {
                region: region.unwrap_or_default(),
                name: name.unwrap_or_default(),
                user: user.unwrap_or_default(),
                limit,
                ..Default::default()
            };
            let mut client = client::connect(&api).await?;
            let reply = into_reply(&api, pages::sessions(&mut client, request).await)?;
            if reply.truncated {
                note(&format!(
                    "there are more sessions than --limit {limit}: the list is incomplete"
                ));
            }
            Ok(table(api.output, &reply.sessions))
        }
        SessionVerb::Show { id, api } => {
            let request = pb::GetSessionRequest { request_id: id };
            let mut client = client::connect(&api).await?;
            let session = into_reply(&api, client.get_session(request).await)?;
            Ok(show(api.output, &row(api.output, &session), SESSION))
        }
        SessionVerb::Explain { id, api } => explain::run(id, &api).await,
        SessionVerb::End(options) => end(options).await,
    }
}

fn table(output: Output, sessions: &[pb::Session]) -> String {
    let rows = Vec::from_iter(sessions.iter().map(|session| row(output, session)));
    list_short(output, &rows, SESSION_SHORT, SESSION)
}

/// A session with the columns that only tables have.
fn row(output: Output, session: &pb::Session) -> serde_json::Value {
    let span = |ms: u64| match ms / 1_000 {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7_200 => format!("{}m", seconds / 60),
        seconds => format!("{}h", seconds / 3_600),
    };
    let mut row = serde_json::json!(session);
    if output != Output::Json {
        row["age"] = (!session.function_id.is_empty())
            .then(|| span(session.age_ms))
            .into();
        row["idle"] = (session.idle_ms > 0).then(|| span(session.idle_ms)).into();
    }
    row
}

async fn end(options: EndSessions) -> CommandResult {
    let api = &options.api;
    let dry_run = options.dry_run;
    let discard = options.discard;
    let mut client = client::connect_for_write(api).await?;
    let request = pb::EndSessionRequest {
        request_id: options.id.unwrap_or_default(),
        key_id: super::names::key(api, &mut client, options.key.unwrap_or_default()).await?,
        tenant: options.tenant.unwrap_or_default(),
        subject: options.subject.unwrap_or_default(),
        discard,
        dry_run,
    };
    let reply = into_reply(api, client.end_session(request).await)?;
    if !reply.unheard.is_empty() {
        let nodes = reply.unheard.join(", ");
        note(&format!(
            "warning: these nodes did not respond, so calls there may continue: {nodes}"
        ));
    }
    if !reply.unconfirmed_regions.is_empty() {
        let regions = reply.unconfirmed_regions.join(", ");
        note(&format!(
            "warning: sessions in these regions may continue, because their group or a sidecar did not respond; retry: {regions}"
        ));
    }
    let counts = format!(
        "{} session(s) and {} call(s)",
        reply.session_count, reply.call_count
    );
    match (&reply.session, dry_run) {
        (Some(_), false) if discard => note("discarded this session's unsaved state"),
        (Some(_), true) if discard => note_dry_run(dry_run, "discard this session's unsaved state"),
        (Some(_), _) => note_dry_run(dry_run, "end this session"),
        (None, true) => note_dry_run(dry_run, &format!("end {counts}")),
        (None, false) if !reply.unconfirmed_regions.is_empty() => {
            note(&format!("found {counts}, but could not end all of them"))
        }
        (None, false) => note(&format!("ended {counts}")),
    }
    Ok(match (api.output, &reply.session) {
        (Output::Json, _) => json(&reply),
        (output, Some(session)) => show(output, &row(output, session), SESSION),
        (output, None) => {
            let sessions = (!reply.sessions.is_empty()).then(|| table(output, &reply.sessions));
            let calls = (!reply.calls.is_empty())
                .then(|| list_short(output, &reply.calls, CALL_SHORT, CALL));
            sessions
                .into_iter()
                .chain(calls)
                .collect::<Vec<_>>()
                .join("\n")
        }
    })
}
