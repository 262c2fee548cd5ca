//! `pontoon session explain`: what became of a session.

use super::client;
use super::nouns::{ApiArgs, Output};
use super::reply::{CommandResult, into_reply, note};
use super::table::{json, list, printable, show};
use pontoon_proto::admin as pb;
use serde_json::json;

/// Asks for all that the nodes know of it, and prints the answer, where it was, and what happened when.
pub(super) async fn run(id: String, api: &ApiArgs) -> CommandResult {
    let request = pb::ExplainSessionRequest { request_id: id };
    let mut client = client::connect(api).await?;
    let told = into_reply(api, client.explain_session(request).await)?;
    if !told.unheard.is_empty() {
        let unheard = told.unheard.join(", ");
        note(&format!(
            "these nodes did not respond, so their events are missing: {unheard}"
        ));
    }
    match api.output {
        Output::Json => Ok(json(&told)),
        Output::Table | Output::Wide => Ok(text(api.output, &told)),
    }
}

fn text(output: Output, told: &pb::Explanation) -> String {
    let mut text = printable(&told.summary) + "\n";
    let place = json!({
        "name": told.name,
        "region": told.region,
        "worker": told.worker,
        "worker_id": told.worker_id,
        "slot": told.slot,
        "function": told.function,
        "version_id": told.version_id,
        "tenant": told.tenant,
        "subject": told.subject,
        "key_id": told.key_id,
    });
    let known =
        |field: &&str| !matches!(place[*field].as_str(), Some("")) && !place[*field].is_null();
    let fields = [
        "name",
        "region",
        "worker",
        "worker_id",
        "slot",
        "function",
        "version_id",
        "tenant",
        "subject",
        "key_id",
    ];
    let fields: Vec<&str> = fields.into_iter().filter(known).collect();
    if !fields.is_empty() {
        text = text + "\n" + &show(output, &place, &fields);
    }
    if !told.happenings.is_empty() {
        let lines = told.happenings.iter().map(
            |one| json!({"time_unix_ms": one.time_unix_ms, "node": one.node, "what": one.text}),
        );
        let lines: Vec<_> = lines.collect();
        text = text + "\n" + &list(output, &lines, &["time_unix_ms", "node", "what"]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_why_1_an_explanation_is_a_sentence_then_a_place_then_a_history() {
        let mut told = pb::Explanation {
            summary: "It ended.".into(),
            ..pb::Explanation::default()
        };
        assert_eq!(text(Output::Table, &told), "It ended.\n");
        told.region = "us-east".into();
        told.slot = Some(0);
        told.happenings.push(pb::Happening {
            time_unix_ms: 1_800_000_000_123,
            text: "a client entered\u{1b}[2J".into(),
            ..pb::Happening::default()
        });
        assert_eq!(
            text(Output::Table, &told),
            "It ended.\n\n\
             region  us-east\n\
             slot    0\n\n\
             TIME                  NODE  WHAT\n\
             2027-01-15T08:00:00Z  -     a client entered\u{fffd}[2J\n"
        );
    }
}
