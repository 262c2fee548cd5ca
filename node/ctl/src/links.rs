//! `pontoon link`, which creates a browser link with a session token, and the command that rotates the secret of those tokens.

use super::client;
use super::nouns::{ApiArgs, Link, Output};
use super::reply::{CommandResult, into_reply, note_dry_run};
use super::table::{json, show};
use pontoon_proto::admin as pb;

/// How long a command waits for a certificate: longer than the timeout of its order.
pub(super) const ORDER_WAIT: std::time::Duration = std::time::Duration::from_secs(120);

pub(super) async fn link(link: Link) -> CommandResult {
    let request = pb::CreateLinkRequest {
        function: link.function,
        subject: link.subject.unwrap_or_default(),
        expires_in_seconds: link.expires_in.as_secs(),
    };
    let mut client = client::connect(&link.api).await?;
    let began = pontoon_net::clock::now();
    let created = loop {
        match client.create_link(request.clone()).await {
            // The node has waited some seconds for the certificate of the function's host.
            Err(status)
                if status.code() == tonic::Code::Aborted && began.elapsed() < ORDER_WAIT => {}
            result => break into_reply(&link.api, result)?,
        }
    };
    Ok(match link.api.output {
        Output::Table => created.url + "\n",
        Output::Wide => show(Output::Wide, &created, &["url", "subject", "expires_unix"]),
        Output::Json => json(&created),
    })
}

pub(super) async fn rotate_secret(dry_run: bool, api: ApiArgs) -> CommandResult {
    let mut client = client::connect_for_write(&api).await?;
    let reply = into_reply(
        &api,
        client
            .rotate_token_secret(pb::RotateTokenSecretRequest { dry_run })
            .await,
    )?;
    note_dry_run(dry_run, "invalidate all session tokens and links");
    Ok(show(api.output, &reply, &["rotated"]))
}
