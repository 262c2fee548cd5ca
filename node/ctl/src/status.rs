//! `pontoon status`: prints the URL, each model or function with its machines and load, and any problems, on one screen.

use super::client;
use super::health;
use super::nouns::{ApiArgs, Output};
use super::reply::{CommandResult, into_reply};
use super::table::{json, list, printable, wrap};
use pontoon_findings::{Finding, Headline, Kind, Severity};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use serde_json::json;
use std::fmt::Write as _;

const WIDTH: usize = 100;

/// The number of lines, so that they fit a terminal with its prompt.
const HEIGHT: usize = 23;

/// The lines that problems may take. Services get the rest.
const PROBLEM_LINES_MAX: usize = 10;

/// The lines that public routes may take.
const PUBLIC_LINES_MAX: usize = 4;

pub(super) async fn run(api: &ApiArgs) -> CommandResult {
    let mut client = client::connect(api).await?;
    let status = into_reply(api, client.get_status(pb::GetStatusRequest {}).await)?;
    let seen = health::read(api, &mut client).await?;
    let findings = seen.findings(None);
    let verdict = Headline::of(&findings, seen.has_ready_worker());
    if api.output == Output::Json {
        let [problems, warnings, notes] = health::by_severity(&findings);
        let mut all = json!(status);
        all["problems"] = json!(problems);
        all["warnings"] = json!(warnings);
        all["notes"] = json!(notes);
        all["verdict"] = json!(verdict);
        return Ok(json(&all));
    }
    Ok(render(
        &status,
        &verdict,
        &findings,
        api.output == Output::Wide,
        clock::unix_seconds(),
    ))
}

fn render(
    status: &pb::StatusReply,
    verdict: &Headline,
    findings: &[Finding],
    is_wide: bool,
    now: u64,
) -> String {
    let mut text = format!("URL          {}\n", printable(&status.url));
    if let expiry @ 1.. = status.certificate_expires_unix {
        let date = clock::date(expiry);
        let _infallible = match expiry.checked_sub(now) {
            Some(left) => writeln!(
                text,
                "Certificate  expires on {date}, in {} days",
                left / 86_400
            ),
            None => writeln!(text, "Certificate  expired on {date}"),
        };
    }
    text += &public_routes(&status.public_routes, is_wide);
    let findings = describe(
        verdict,
        findings,
        if is_wide {
            usize::MAX
        } else {
            PROBLEM_LINES_MAX
        },
    );
    // Two empty lines, the heading, and the line about further services.
    let room = HEIGHT.saturating_sub(text.lines().count() + findings.lines().count() + 4);
    format!(
        "{text}\n{}\n{findings}",
        services(status, (!is_wide).then_some(room))
    )
}

/// A line for each route that needs no credential.
fn public_routes(routes: &[pb::PublicRoute], is_wide: bool) -> String {
    let (count, width) = if is_wide {
        (usize::MAX, usize::MAX)
    } else {
        (PUBLIC_LINES_MAX, WIDTH)
    };
    let shown = if routes.len() > count {
        count - 1
    } else {
        routes.len()
    };
    let lines = routes[..shown].iter().map(super::public_routes::describe);
    let more = (shown < routes.len()).then(|| {
        format!(
            "and {} more: see `pontoon status -o wide`",
            routes.len() - shown
        )
    });
    lines
        .chain(more)
        .map(|line| shorten(&format!("Public       {line}"), width) + "\n")
        .collect()
}

/// The table of services, with at most `room` rows that fit the width.
fn services(status: &pb::StatusReply, room: Option<usize>) -> String {
    if status.services.is_empty() {
        return "No function has an active version: see `pontoon publish --help`.\n".to_owned();
    }
    let shown = &status.services[..status.services.len().min(room.unwrap_or(usize::MAX))];
    let has_models = shown.iter().any(|one| !one.model.is_empty());

    let columns = [
        "model",
        "function",
        "state",
        "slots_in_use",
        "waiting",
        "machines",
    ];
    let table = |name_max: usize, machines_max: usize| {
        let rows = shown.iter().map(|one| {
            let function = &one.qualified_function;
            let mut machines = Vec::from_iter(
                one.machines
                    .iter()
                    .take(machines_max)
                    .map(|name| shorten(name, name_max)),
            )
            .join(", ");
            if one.machines.len() > machines_max {
                let _infallible = write!(machines, " ({} in all)", one.workers_ready);
            }
            json!({
                "model": shorten(&one.model, name_max),
                "function": shorten(function, name_max),
                "state": one.state,
                "slots_in_use": format!("{} of {}", one.slots_used, one.slots),
                "waiting": one.waiting,
                "machines": machines.trim_start(),
            })
        });
        list(
            Output::Wide,
            &Vec::from_iter(rows),
            &columns[usize::from(!has_models)..],
        )
    };
    let fits =
        |text: &String| room.is_none() || text.lines().all(|line| line.chars().count() <= WIDTH);
    let limits = [
        (usize::MAX, usize::MAX),
        (usize::MAX, 4),
        (usize::MAX, 2),
        (usize::MAX, 1),
        (32, 1),
        (24, 1),
    ];
    let mut text = limits
        .into_iter()
        .map(|(name, machines)| table(name, machines))
        .find(fits)
        .unwrap_or_else(|| table(20, 0));
    if let more @ 1.. = status.service_count.saturating_sub(shown.len() as u64) {
        let _infallible = writeln!(
            text,
            "and {more} more{}",
            if room.is_some() {
                ": see `pontoon status -o wide`"
            } else {
                ""
            }
        );
    }
    text
}

/// Keeps both ends of a long name, because paths differ at their end.
fn shorten(name: &str, max: usize) -> String {
    let chars = Vec::from_iter(name.chars());
    if chars.len() <= max {
        return name.to_owned();
    }
    let tail = max / 2;
    chars[..max - tail - 1]
        .iter()
        .chain(&['…'])
        .chain(&chars[chars.len() - tail..])
        .collect()
}

/// The findings with their fixes, as far as they fit `room` lines.
fn describe(verdict: &Headline, findings: &[Finding], room: usize) -> String {
    let is_harmless =
        |one: &Finding| one.severity == Severity::Note && one.kind != Kind::UnservedModel;
    let mut text = match () {
        () if verdict.has_impact => format!("{}.\n", wrap(&printable(&verdict.text), 0, WIDTH - 1)),
        () if findings.iter().all(is_harmless) => "No problems.\n".to_owned(),
        () => String::new(),
    };
    for (index, finding) in findings.iter().enumerate() {
        let label = match finding.severity {
            Severity::Problem => "Problem: ",
            Severity::Warning => "Warning: ",
            Severity::Note => "   Note: ",
        };
        let why = if finding.why.is_empty() {
            String::new()
        } else {
            format!(" ({})", finding.why)
        };
        let parts = [
            (label, format!("{}{why}", finding.what)),
            ("    Fix: ", finding.cure.clone()),
        ];
        let lines = parts
            .map(|(label, part)| {
                format!("{label}{}\n", wrap(&printable(&part), label.len(), WIDTH))
            })
            .concat();
        if index > 0 && text.lines().count() + lines.lines().count() >= room {
            return format!(
                "{text}and {} more: see `pontoon cluster health`\n",
                findings.len() - index
            );
        }
        text.push_str(&lines);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn o_sta_1_any_pool_fits_one_screen(names in prop::collection::vec("[a-zé/]{1,150}", 0..40), problems in 0..9_usize) {
            let service = |name: &String| pb::Service {
                tenant: name.clone(),
                function: name.clone(),
                model: name.clone(),
                state: "no worker".to_owned(),
                machines: names.iter().take(16).cloned().collect(),
                workers_ready: 1_000,
                slots: 16_384,
                ..Default::default()
            };
            let status = pb::StatusReply {
                url: "https://gw.example.com".to_owned(),
                certificate_expires_unix: 1,
                services: names.iter().map(service).collect(),
                service_count: names.len() as u64,
                public_routes: Vec::from_iter(names.iter().map(|name| pb::PublicRoute { url: name.clone(), ..Default::default() })),
            };
            let problem = Finding {
                kind: Kind::Node,
                severity: Severity::Problem,
                subject: String::new(),
                what: "a long text ".repeat(15),
                cure: "x".repeat(120),
                why: String::new(),
                function_id: String::new(),
                model: String::new(),
                affects_calls: true,
                impact: None,
            };
            let verdict = Headline { level: "bad", text: "a long name ".repeat(20), has_impact: true };
            let text = render(&status, &verdict, &vec![problem; problems], false, 0);
            prop_assert!(text.lines().count() <= HEIGHT && text.lines().all(|line| line.chars().count() <= WIDTH), "{}", text);
        }
    }
}
