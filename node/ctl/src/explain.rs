//! `pontoon session explain`: prints the state and history of a session.

use super::client;
use super::nouns::{ApiArgs, Output};
use super::reply::{CommandResult, into_reply, note};
use super::table::{json, list, printable, show};
use pontoon_proto::admin as pb;
use serde_json::json;

/// Requests the explanation of a session, and formats its summary, its placement and its events.
pub(super) async fn run(id: String, api: &ApiArgs) -> CommandResult {
    let request = pb::ExplainSessionRequest { request_id: id };
    let mut client = client::connect(api).await?;
    let explanation = into_reply(api, client.explain_session(request).await)?;
    if !explanation.unheard.is_empty() {
        let unheard = explanation.unheard.join(", ");
        note(&format!(
            "these nodes did not respond, so their events are missing: {unheard}"
        ));
    }
    if api.output != Output::Json {
        note(&format!(
            "for the times and results of its calls, run `pontoon calls {}`",
            explanation.request_id
        ));
    }
    match api.output {
        Output::Json => Ok(json(&explanation)),
        Output::Table | Output::Wide => Ok(text(api.output, &explanation)),
    }
}

fn text(output: Output, explanation: &pb::Explanation) -> String {
    let mut text = printable(&explanation.summary) + "\n";
    let place = json!({
        "name": explanation.name,
        "region": explanation.region,
        "worker": explanation.worker,
        "worker_host": explanation.worker_host,
        "worker_id": explanation.worker_id,
        "slot": explanation.slot,
        "function": explanation.function,
        "qualified_function": explanation.qualified_function,
        "version": explanation.version,
        "version_id": explanation.version_id,
        "request_id": explanation.request_id,
        "tenant": explanation.tenant,
        "subject": explanation.subject,
        "key_id": explanation.key_id,
        "session_key": explanation.session_key,
        "serial": explanation.serial,
    });
    let known =
        |field: &&str| !matches!(place[*field].as_str(), Some("")) && !place[*field].is_null();
    let fields = [
        "request_id",
        "name",
        "region",
        "worker",
        "worker_host",
        "worker_id",
        "slot",
        "function",
        "version",
        "version_id",
        "tenant",
        "subject",
        "key_id",
        "session_key",
        "serial",
    ];
    let fields: Vec<&str> = fields.into_iter().filter(known).collect();
    if !fields.is_empty() {
        text = text + "\n" + &show(output, &place, &fields);
    }
    if !explanation.happenings.is_empty() {
        let lines = explanation.happenings.iter().map(
            |one| json!({"time_unix_ms": one.time_unix_ms, "node": one.node, "what": one.text}),
        );
        let lines: Vec<_> = lines.collect();
        text = text + "\n" + &list(output, &lines, &["time_unix_ms", "node", "what"]);
    }
    if !explanation.others.is_empty() {
        let whose = if explanation.name.is_empty() {
            "of this user"
        } else {
            "with this name"
        };
        let lines = explanation.others.iter().rev().map(|one| json!({"time_unix_ms": one.time_unix_ms, "request_id": one.request_id, "user": one.user, "worker": one.worker, "what": one.text}));
        text = text
            + &format!("\nOther sessions {whose}:\n")
            + &list(
                output,
                &Vec::from_iter(lines),
                &["time_unix_ms", "request_id", "user", "worker", "what"],
            );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_why_1_output_has_a_summary_then_details_then_events() {
        let mut explanation = pb::Explanation {
            summary: "It ended.".into(),
            ..pb::Explanation::default()
        };
        assert_eq!(text(Output::Table, &explanation), "It ended.\n");
        explanation.region = "us-east".into();
        explanation.slot = Some(0);
        explanation.happenings.push(pb::Happening {
            time_unix_ms: 1_800_000_000_123,
            text: "a client entered\u{1b}[2J".into(),
            ..pb::Happening::default()
        });
        assert_eq!(
            text(Output::Table, &explanation),
            "It ended.\n\n\
             region  us-east\n\
             slot    0\n\n\
             TIME                  NODE  WHAT\n\
             2027-01-15T08:00:00Z  -     a client entered\u{fffd}[2J\n"
        );
    }
}
