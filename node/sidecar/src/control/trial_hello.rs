//! Sends a hello that attaches no worker: for `--check`, and to report why the worker can't be served.

use crate::options::Settings;
use crate::transport::ConnectOptions;
use futures::stream::{self, StreamExt as _};
use pontoon_net::{clock, grpc, random};
use pontoon_proto::id::WorkerId;
use pontoon_proto::worker::worker_client::WorkerClient;
use pontoon_proto::worker::{
    HeldSession, Hello, Refused, SidecarMessage, node_message, sidecar_message,
};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Tells the first node that responds about another user's listener on the worker's port, so that `pontoon status` shows it.
pub(crate) async fn report_foreign_listener(settings: Arc<Settings>, listener: String) {
    for address in &settings.nodes {
        let report = async {
            settings
                .transport
                .verify(address, ConnectOptions::new(CONNECT_TIMEOUT))
                .await
                .ok()?;
            send(&settings, address, listener.clone()).await.ok()
        };
        if clock::within(3 * CONNECT_TIMEOUT, report)
            .await
            .flatten()
            .is_some()
        {
            return;
        }
    }
}

/// Returns the node's rejection, whose detail is `CheckPassed` if everything else in the hello is valid.
/// `foreign_listener` is as in [`Hello`].
pub(crate) async fn send(
    settings: &Settings,
    address: &str,
    foreign_listener: String,
) -> io::Result<Refused> {
    let options = ConnectOptions {
        http2: true,
        ..ConnectOptions::new(CONNECT_TIMEOUT)
    };
    let stream = settings.transport.connect(address, options).await?;
    let channel = grpc::channel(stream, &settings.transport.authority(address), |endpoint| {
        endpoint
    })
    .await;
    let hello = Hello {
        worker_id: WorkerId::from_random(random::bytes())
            .to_bytes()
            .to_vec()
            .into(),
        version_id: settings
            .version
            .iter()
            .flat_map(|version| version.to_bytes())
            .collect(),
        region: settings.region.clone(),
        build: env!("CARGO_PKG_VERSION").to_owned(),
        stateless: !settings.recycle,
        saver: settings.saves.is_some().into(),
        held: vec![HeldSession::default()],
        host: pontoon_net::platform::host_name(),
        foreign_listener,
        ..Hello::default()
    };
    let message = Some(sidecar_message::Message::Hello(hello));
    let mut request =
        tonic::Request::new(stream::iter([SidecarMessage { message }]).chain(stream::pending()));
    let bearer = format!("Bearer {}", settings.current_key().0).parse();
    request
        .metadata_mut()
        .insert("authorization", bearer.map_err(io::Error::other)?);
    let failed = |status: tonic::Status| io::Error::other(status.message());
    let mut client = WorkerClient::new(channel.map_err(io::Error::other)?);
    let mut responses = client.attach(request).await.map_err(failed)?.into_inner();
    let first = responses.message().await.map_err(failed)?;
    match first.and_then(|first| first.message) {
        Some(node_message::Message::Refused(rejection)) => Ok(rejection),
        _ => Err(io::Error::other("an unexpected response")),
    }
}
