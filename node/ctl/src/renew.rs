//! `pontoon cert renew`: has public certificates ordered now, and waits for the result.

use super::args::{ApiArgs, Output};
use super::client;
use super::exit::{Code, CommandError};
use super::links::ORDER_WAIT;
use super::reply::{CommandResult, into_reply};
use super::table::{json, printable};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(host: String, api: &ApiArgs) -> CommandResult {
    let mut client = client::connect_for_write(api).await?;
    let mut request = pb::RenewCertificatesRequest {
        host,
        dry_run: false,
    };
    let began = clock::now();
    let reply = loop {
        let reply = into_reply(api, client.renew_certificates(request.clone()).await)?;
        let is_pending =
            |one: &pb::PublicCertificate| one.is_ordering && one.limited_until_unix == 0;
        if !reply.certificates.iter().any(is_pending) || began.elapsed() >= ORDER_WAIT {
            break reply;
        }
        request.dry_run = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let failures = Vec::from_iter(reply.certificates.iter().filter_map(failure));
    if !failures.is_empty() {
        return Err(CommandError::new(Code::NotNow, failures.join("\n")));
    }
    let line = |one: &pb::PublicCertificate| {
        format!(
            "{} has a new certificate, valid until {}.\n",
            printable(&one.host),
            clock::utc(one.expires_unix)
        )
    };
    Ok(match api.output {
        Output::Json => json(&reply),
        Output::Table | Output::Wide => reply.certificates.iter().map(line).collect(),
    })
}

fn failure(state: &pb::PublicCertificate) -> Option<String> {
    let host = &state.host;
    let error = &state.error;
    let text = match state.limited_until_unix {
        0 if !error.is_empty() => {
            format!("the order for {host} has failed, and is retried: {error}")
        }
        0 if state.is_ordering => {
            format!("the order for {host} has not finished: see `pontoon cluster health`")
        }
        0 => return None,
        until => format!(
            "the CA's rate limits delay the next order for {host} until {}; the last one has failed: {error}",
            clock::utc(until)
        ),
    };
    Some(printable(&text))
}
