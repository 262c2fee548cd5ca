//! Attaches a sidecar: authenticates the hello on its new control stream, records the worker in the directory, and sends the
//! welcome (K-ATT-1). [`super::control`] runs the stream after that.
//!
//! The order matters: the key, the hello, the registration, the release of stale sessions, and only then the proposal, because
//! sessions are bound to the worker from its commit on. A *provisional* stream gets its welcome first, because there is no quorum.

use super::control::{Control, StreamEnd};
use super::directories::{Directories, Grant, KeyRejection};
use super::hello::{
    AcceptedHello, Rejection, accept_hello, changed, invalid_key, malformed, read_directory,
    replaced, shown, stale_sessions, unavailable,
};
use super::sidecars::{NewStream, QUEUE, Sender, try_send};
use super::unauthenticated::ConnectionPermit;
use super::{WorkerPort, rollback, takeover};
use crate::timeouts;
use futures::{FutureExt as _, StreamExt as _};
use pontoon_health::{RejectedFor, floor};
use pontoon_net::tasks;
use pontoon_proto::connect;
use pontoon_proto::grpc::Replies;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_proto::worker::refused::{Detail, Reason};
use pontoon_proto::worker::sidecar_message::Message;
use pontoon_proto::worker::worker_server::Worker;
use pontoon_proto::worker::{
    NodeList, NodeMessage, Refused, SidecarMessage, Succession, Welcome, node_message,
};
use pontoon_raft::directory::Directory;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

/// The delay of a provisional welcome. Its sidecar dials other regions after a second, and should attach there if they have a quorum.
const PROVISIONAL_DELAY: Duration = Duration::from_secs(3);

/// The gRPC service on the worker port.
pub(super) struct Attach(pub(super) Arc<WorkerPort>);

#[tonic::async_trait]
impl Worker for Attach {
    async fn attach(
        &self,
        request: Request<Streaming<SidecarMessage>>,
    ) -> Result<Response<Replies<NodeMessage>>, Status> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        let run = run(Arc::clone(&self.0), request, sender);
        tasks::spawn(tasks::Kind::Worker, "control-stream", run);
        Ok(Response::new(ReceiverStream::new(receiver).boxed()))
    }
}

async fn run(
    port: Arc<WorkerPort>,
    mut request: Request<Streaming<SidecarMessage>>,
    sender: Sender,
) {
    let replaced = CancellationToken::new();
    let attached = tokio::select! {
        () = port.stop.cancelled() => return,
        () = replaced.cancelled() => return,
        attached = attach(&port, &mut request, &sender, replaced.clone()) => attached,
    };
    let checked = match &attached {
        Err(rejection) if rejection.detail == Detail::CheckPassed => {
            grant(&*port.directories, request.metadata()).await.ok()
        }
        _ => None,
    };
    let stateless = checked.as_ref().is_some_and(|grant| grant.stateless);
    let needs_model_list = checked
        .and_then(|grant| port.directories.models(grant.version))
        .is_some_and(|models| models.only().is_empty());
    let rejection = match attached {
        Ok(Attached::Running(control)) => control.run(request.into_inner()).await,
        Ok(Attached::Redirected(predecessor)) => {
            let refused = Refused {
                reason: Reason::TakeOver.into(),
                text: "an earlier sidecar of this worker process is unreachable".to_owned(),
                predecessor: predecessor.to_bytes().to_vec().into(),
                ..Refused::default()
            };
            return try_send(&sender, node_message::Message::Refused(refused));
        }
        Err(rejection) => Some(rejection),
    };
    if let Some(Rejection {
        reason,
        detail,
        text,
        is_standby: standby,
    }) = rejection
    {
        // A standby retries for as long as it runs.
        if !standby {
            tracing::info!(reason = %reason.as_str_name(), text, "rejected a sidecar");
        }
        let refused = Refused {
            stateless,
            needs_model_list,
            reason: reason.into(),
            detail: detail.into(),
            standby,
            text,
            ..Refused::default()
        };
        try_send(&sender, node_message::Message::Refused(refused));
    }
}

/// The result of a valid hello.
enum Attached<'a> {
    Running(Box<Control<'a>>),
    /// The sidecar should take over this worker id.
    Redirected(WorkerId),
}

async fn attach<'a>(
    port: &'a Arc<WorkerPort>,
    request: &mut Request<Streaming<SidecarMessage>>,
    sender: &Sender,
    replaced: CancellationToken,
) -> Result<Attached<'a>, Rejection> {
    let hello = authenticate(port, request).await?;
    let directories = &*port.directories;
    if let Some(predecessor) = takeover::predecessor(directories, &hello).await? {
        return Ok(Attached::Redirected(predecessor));
    }
    takeover::reject_duplicate_sidecar(directories, &hello)?;
    if is_provisional(directories, &hello) {
        sleep(PROVISIONAL_DELAY).await;
    }
    let is_provisional = is_provisional(directories, &hello);
    if !is_provisional {
        rollback::check(directories, &hello).await?;
    }
    let stream = NewStream {
        id: hello.stream,
        key: hello.grant.key,
        region: hello.region,
        is_provisional,
        live: &hello.live_streams,
        sender: sender.clone(),
        round_trip: hello.handshake,
        replaced,
    };
    let Some(registration) = port.sidecars.register(hello.worker, stream).await else {
        let text = "another control stream of this worker id is open here";
        return Err(Rejection::new(Reason::AttachedHere, text.to_owned()));
    };
    if is_provisional {
        registration.welcome(welcome(port, &hello, &BTreeSet::new()));
        let control = Control::new(port, hello, sender.clone(), registration);
        return Ok(Attached::Running(Box::new(control)));
    }
    let mut control = Box::new(Control::new(port, hello, sender.clone(), registration));
    let inbound = request.get_mut();
    let recorded = record(port, &mut control, inbound).await;
    // The sidecar reports its worker's death only once.
    while recorded.is_err()
        && control.end.is_none()
        && let Some(received) = inbound.message().now_or_never()
    {
        control.end = control.receive(received);
    }
    match recorded {
        Err(rejection) if control.end != Some(StreamEnd::WorkerDead) => Err(rejection),
        _ => Ok(Attached::Running(control)),
    }
}

/// Has the sidecar release its stale sessions, records its worker in the directory, and welcomes it.
async fn record(
    port: &WorkerPort,
    control: &mut Control<'_>,
    inbound: &mut Streaming<SidecarMessage>,
) -> Result<(), Rejection> {
    let directories = &*port.directories;
    control.unreleased = stale_sessions(directories, &control.hello).await?;
    let has_stale = !control.unreleased.is_empty();
    if has_stale {
        let welcome = welcome(port, &control.hello, &control.unreleased);
        control.registration.welcome(welcome);
        let released = timeout(timeouts::HELLO, await_releases(inbound, control)).await;
        released.map_err(|_| unavailable("timed out waiting for sessions to be released"))??;
    }
    control.admit().await?;
    if has_stale {
        control.sync_status();
    } else {
        let welcome = Welcome {
            inherited: takeover::inherited(directories, &control.hello).await?,
            ..welcome(port, &control.hello, &BTreeSet::new())
        };
        control.registration.welcome(welcome);
    }
    // A repeated attach must not take the worker back from a later sidecar.
    control.hello.succession = Succession::Unspecified;
    Ok(())
}

/// Whether a sidecar with sessions is welcome although its directory has no quorum, so that it can confirm resumes (C-RSM-8c). A
/// process that has never had a quorum resumes nothing, and a takeover needs the directory.
fn is_provisional(directories: &dyn Directories, hello: &AcceptedHello) -> bool {
    let is_known = |replica: Arc<Directory>| {
        let contact = replica
            .worker(hello.worker)
            .and(replica.contact(hello.worker));
        contact.is_some_and(|contact| contact.instance == hello.stream.instance)
    };
    !hello.grant.stateless
        && hello.grant.key_valid
        && hello.succession == Succession::Unspecified
        && directories.has_lost_quorum(hello.region)
        && directories.replica(hello.region).is_some_and(is_known)
}

/// Looks up the worker key of a request.
async fn grant(directories: &dyn Directories, metadata: &MetadataMap) -> Result<Grant, Rejection> {
    let authorization = metadata.get("authorization");
    let secret = authorization.and_then(|value| connect::bearer(value.to_str().ok()?));
    let secret = secret.ok_or(Rejection::new(
        Reason::Key,
        "no worker key was sent".to_owned(),
    ))?;
    let grant = directories.worker_key(secret).await;
    grant.map_err(|refused| match refused {
        KeyRejection::Key => invalid_key(),
        KeyRejection::Version => Rejection::new(
            Reason::VersionUnknown,
            "the version of this worker key does not exist".to_owned(),
        ),
        KeyRejection::NotServing(reason) => unavailable(reason),
        KeyRejection::Unavailable => unavailable("the catalog did not respond"),
    })
}

/// Reads the hello, and validates it with the worker key.
async fn authenticate(
    port: &WorkerPort,
    request: &mut Request<Streaming<SidecarMessage>>,
) -> Result<AcceptedHello, Rejection> {
    let directories = &*port.directories;
    let hello = match timeout(timeouts::HELLO, request.get_mut().message()).await {
        Ok(Ok(Some(SidecarMessage {
            message: Some(Message::Hello(hello)),
        }))) => hello,
        Ok(Ok(_)) => return Err(malformed("the first message must be a hello")),
        Ok(Err(_)) => return Err(unavailable("the stream failed")),
        Err(_) => return Err(unavailable("timed out waiting for the hello")),
    };
    let grant = grant(directories, request.metadata()).await?;
    let host = shown(&hello.host);
    let build = shown(&hello.build);
    let foreign_listener = connect::printable(&hello.foreign_listener);
    let accepted = accept_hello(directories, &port.identity.name, hello, grant).await;
    let rejected = port.health.rejected_sidecars();
    match &accepted {
        Ok(_) if grant.key_valid => rejected.attach(&host),
        Err(_) if grant.key_valid && !foreign_listener.is_empty() => {
            rejected.reject(&host, RejectedFor::ForeignListener(foreign_listener));
        }
        Err(Rejection {
            reason: Reason::Key,
            ..
        }) if grant.key_expired && rejected.reject(&host, RejectedFor::ExpiredKey(grant.key)) => {
            tracing::warn!(key = %grant.key, host, "a sidecar was rejected, because its key has expired");
        }
        Err(_)
            if grant.key_valid
                && !floor::is_served(&build)
                && rejected.reject(&host, RejectedFor::OldBuild(build.clone())) =>
        {
            tracing::warn!(
                host,
                build,
                "a sidecar was rejected, because it is older than {}",
                floor::MIN_SIDECAR
            );
        }
        _ => {}
    }
    let mut hello = accepted?;
    if let Some(permit) = request.extensions().get::<ConnectionPermit>() {
        hello.host.address = permit.source.map(|ip| ip.to_string()).unwrap_or_default();
        permit.release();
    }
    // Before the registration: a sidecar must not receive the tickets for a worker of another version.
    let replica = port.directory_of(hello.worker_ref());
    let known = replica
        .as_ref()
        .and_then(|replica| Some(replica.worker_or_dormant(hello.worker)?.version));
    if known.is_some_and(|version| version != grant.version) {
        return Err(changed());
    }
    // Its successor's stream would hide this behind `AttachedHere`. The sidecar exits on this, so a read must confirm it.
    let is_replaced = |directory: &Directory| {
        directory
            .contact(hello.worker)
            .is_some_and(|known| known.instance > hello.stream.instance)
    };
    if hello.succession != Succession::TakingOver
        && replica.as_deref().is_some_and(is_replaced)
        && is_replaced(&*read_directory(directories, hello.region).await?)
    {
        return Err(replaced());
    }
    Ok(hello)
}

fn welcome(port: &WorkerPort, hello: &AcceptedHello, stale: &BTreeSet<RequestId>) -> Welcome {
    let at = port.at();
    let nodes = port.directories.nodes();
    let let_go = stale.iter().map(|id| id.to_bytes().to_vec().into());
    Welcome {
        cluster: port.identity.cluster.to_vec().into(),
        node_name: port.identity.name.clone(),
        node: u64::from(at.node.0),
        boot: at.boot,
        nodes: Some(NodeList { nodes }),
        ping_interval_ms: timeouts::PING_INTERVAL.as_millis() as u64,
        silence_max_ms: timeouts::PING.as_millis() as u64,
        slots: hello.slots,
        let_go: let_go.collect(),
        generation: port.directories.generation(hello.region),
        incarnation: port.incarnation(hello.region),
        grace_ms: port.directories.grace(hello.grant.version).as_millis() as u64,
        // A stopping sidecar must wait for its stateless calls, which no successor can keep.
        restartable: hello.process.is_some() && !hello.grant.stateless,
        inherited: None,
        stateless: hello.grant.stateless,
        is_openai: hello.grant.is_openai,
        is_saved: hello.grant.is_saved,
        lists_models: port.directories.models(hello.grant.version).is_some(),
    }
}

/// Handles the sidecar's messages until it has confirmed the end of its stale sessions.
async fn await_releases(
    inbound: &mut Streaming<SidecarMessage>,
    control: &mut Control<'_>,
) -> Result<(), Rejection> {
    while !control.unreleased.is_empty() {
        match control.receive(inbound.message().await) {
            None => {}
            // The directory records a stop only for an attached sidecar.
            end @ Some(StreamEnd::SidecarStopped) => control.end = end,
            end => {
                control.end = end;
                return Err(unavailable("the stream failed"));
            }
        }
    }
    Ok(())
}
