//! `pontoon cluster health`: prints the cluster's current problems, with their remedies.

use super::client;
use super::exit::{Code, CommandError};
use super::nouns::{ApiArgs, Output};
use super::pages;
use super::reply::{CommandResult, into_reply, not_found, note};
use super::table::{json, printable};
use pontoon_findings::node_names;
use pontoon_findings::{ClusterView, Finding, Headline, Severity};
use pontoon_proto::admin as pb;
use std::time::Duration;

/// A group has no leader for a round trip or two during each leader transfer. That is reported only if it lasts through this many
/// further checks, [`ELECTION_CHECK_INTERVAL`] apart.
const ELECTION_CHECKS: u32 = 10;
const ELECTION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Lists the problems, and fails with [`Code::NotNow`] if there are any. `without` is a node that is about to stop. With
/// `strict`, warnings fail too.
pub(super) async fn run(without: Option<String>, strict: bool, api: &ApiArgs) -> CommandResult {
    let mut client = client::connect(api).await?;
    let seen = read(api, &mut client).await?;
    let nodes = &seen.nodes;
    if let Some(name) = &without
        && !nodes.iter().any(|node| node.name == *name)
    {
        let names = nodes.iter().map(|node| node.name.as_str());
        return Err(not_found("node", name, names));
    }
    let findings = seen.findings(without.as_deref());
    let verdict = Headline::of(&findings, seen.has_ready_worker());
    let [problems, warnings, notes] = by_severity(&findings);
    for line in lines("", &notes).lines() {
        note(line);
    }
    let output = match api.output {
        Output::Json => json(&serde_json::json!({
            "healthy": problems.is_empty(),
            "problems": problems,
            "warnings": warnings,
            "notes": notes,
            "verdict": verdict,
        })),
        _ if problems.is_empty() && verdict.has_impact => format!(
            "{}\n{}",
            printable(&verdict.text),
            lines("warning: ", &warnings)
        ),
        _ if problems.is_empty() => {
            let nodes = seen.nodes.iter().filter(|node| node.standing != "removed");
            let nodes = nodes.count();
            let groups = seen.groups.len();
            let workers = seen.workers.len();
            format!("healthy: {nodes} nodes, {groups} groups, {workers} workers\n")
                + &lines("warning: ", &warnings)
        }
        _ => lines("", &problems) + &lines("warning: ", &warnings),
    };
    if problems.is_empty() && (warnings.is_empty() || !strict) {
        return Ok(output);
    }
    let text = match without {
        Some(name) => format!("{name} cannot be stopped safely now"),
        None => "the cluster needs attention".to_owned(),
    };
    Err(CommandError {
        output,
        ..CommandError::new(Code::NotNow, text)
    })
}

/// Reads the records in which problems show.
pub(super) async fn read(
    api: &ApiArgs,
    client: &mut client::Client,
) -> Result<ClusterView, CommandError> {
    let mut checks = 0;
    let groups = loop {
        let request = pb::ListGroupsRequest::default();
        let groups = into_reply(api, client.list_groups(request).await)?.groups;
        let is_electing = |group: &pb::Group| group.connected && group.leader.is_empty();
        if checks == ELECTION_CHECKS || !groups.iter().any(is_electing) {
            break groups;
        }
        checks += 1;
        tokio::time::sleep(ELECTION_CHECK_INTERVAL).await;
    };
    let request = pb::ListNodesRequest {};
    let nodes = into_reply(api, client.list_nodes(request).await)?.nodes;
    let nodes = node_names::current(nodes);
    let request = pb::ListWorkersRequest::default();
    let workers = into_reply(api, pages::workers(client, request).await)?;
    let cluster = into_reply(api, client.get_cluster(pb::GetClusterRequest {}).await)?;
    Ok(ClusterView {
        cluster,
        nodes,
        groups,
        workers,
    })
}

/// The problems, the warnings and the notes.
pub(super) fn by_severity(findings: &[Finding]) -> [Vec<&Finding>; 3] {
    [Severity::Problem, Severity::Warning, Severity::Note].map(|severity| {
        findings
            .iter()
            .filter(|one| one.severity == severity)
            .collect()
    })
}

/// One line for each finding.
fn lines(prefix: &str, findings: &[&Finding]) -> String {
    let lines = findings.iter().map(|finding| {
        let what = printable(&finding.what);
        let cure = printable(&finding.cure);
        match finding.why.as_str() {
            "" => format!("{prefix}{what}: {cure}\n"),
            why => format!("{prefix}{what}: {cure} ({})\n", printable(why)),
        }
    });
    lines.collect()
}
