//! The admin API.
//!
//! Any node responds: [`lists`] and [`read`] use its own replicas, and [`mod@write`] forwards to the catalog's leader. [`service`] has
//! the methods with their roles, [`access`] authorizes them, and [`view`] converts records to messages. [`apply`] handles catalog
//! files, and [`backup`] exports and imports. [`status`] reports what callers experience and what needs attention,
//! [`usage`] the callers' totals, [`explain`] the history of a session, and [`advice`] what to do without a leader.
//!
//! Every error says what to do, and none repeats a secret.

mod access;
mod advice;
mod apply;
mod audit;
mod backup;
mod calls;
mod certificates;
mod closes;
mod console;
mod debug;
mod descriptions;
mod drain;
mod end;
mod entities;
mod events;
mod explain;
mod function_names;
mod keys;
mod leaders;
mod limits;
mod links;
mod lists;
mod lookup;
mod members;
mod names;
mod old_format;
mod patch;
mod public_routes;
mod read;
mod region_policy;
mod removal;
mod routes;
mod service;
mod socket;
mod status;
mod steps;
#[cfg(test)]
mod tests;
mod trust;
mod upgrade;
mod usage;
mod version_settings;
mod versions;
mod view;
mod workers;
mod write;

pub use backup::save;
pub use console::Console;
pub use old_format::upgrade_advice;
pub(crate) use read::show_session;
pub use socket::Socket;
pub use status::upgrade::UpgradeWait;

pub use status::{
    CallFacts, FunctionStatus, OwnCertificate, OwnFacts, PeerPath, rejected_sidecars,
};
pub(crate) use status::{Rows as StatusRows, State};

use futures::future::BoxFuture;
use pontoon_auth::KeyUses;
use pontoon_health::Activity;
use pontoon_net::drain::DrainControl;
use pontoon_net::grpc::Server;
use pontoon_net::socket::TcpListener;
use pontoon_net::tls::accept::{self, ClientAuth, Port};
use pontoon_peer::{CallsHandler, ClosesHandler, DiagnoseHandler, EndCallsHandler, Peers};
use pontoon_proto::admin::admin_server::AdminServer;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::command::EndReason;
use service::Service;

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// How long a request waits for a group: two elections of the slowest timing, and the forwarding.
const GROUP_WAIT: Duration = Duration::from_secs(5);

/// The timeout of one request. The slowest is ending a session, which makes three requests to its directory and then waits for
/// its sidecar.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

/// The maximum size of a request. A key that is limited to 1,000 functions needs 40 KiB.
const REQUEST_MAX: usize = 256 << 10;

/// The maximum size of a request's headers, which hold little more than a token. The default of h2 is 16 MiB.
const HEADERS_MAX: u32 = 16 << 10;

/// Maximum number of concurrent requests of one connection. Operators' tools use a handful.
const REQUESTS_MAX: u32 = 64;

/// How long requests in flight may continue after shutdown begins.
const STOP_GRACE: Duration = Duration::from_secs(1);

/// Both versions of gRPC reflection. The nodes of a simulation share them, because decoding the descriptors is most of a node's start.
static REFLECTION: LazyLock<Result<Routes, tonic_reflection::server::Error>> =
    LazyLock::new(|| {
        let builder = || {
            tonic_reflection::server::Builder::configure()
                .register_encoded_file_descriptor_set(pontoon_proto::DESCRIPTORS)
                .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        };
        Ok(Routes::new(builder().build_v1()?).add_service(builder().build_v1alpha()?))
    });

/// Ends a session, and completes when its sidecar has released it. `Discarded` also gives up the save of one that has ended.
pub type EndSession =
    Arc<dyn Fn(RequestId, EndReason) -> BoxFuture<'static, Result<(), Fault>> + Send + Sync>;

/// The node's components and settings that the admin API uses.
#[derive(Clone)]
pub struct Context {
    /// This node's version and commit.
    pub build: &'static str,
    /// The time in the origin of this node's latest write, in milliseconds since 1970.
    pub last_write_ms: Arc<AtomicU64>,
    /// The Raft groups.
    pub cluster: Cluster,
    /// The other nodes, with their reachability and round-trip times.
    pub peers: Peers,
    /// The workers' problems and the calls of all nodes.
    pub activity: Activity,
    /// Ends sessions.
    pub end: EndSession,
    /// Lists the calls of this node.
    pub calls: CallsHandler,
    /// Ends calls at this node.
    pub end_calls: EndCallsHandler,
    /// The keys that were recently used at this node.
    pub key_uses: Arc<KeyUses>,
    /// The tunnels and control streams that recently closed at this node.
    pub closes: ClosesHandler,
    /// Produces this node's diagnostic files.
    pub diagnose: DiagnoseHandler,
    /// This node's state, and the switch that makes it drain.
    pub switch: DrainControl,
    /// SHA-256 of the bootstrap token, which has the admin role and works before any key exists.
    pub bootstrap: Option<[u8; 32]>,
    /// Returns the reason if this node's replica of the catalog is currently too stale to validate admin keys.
    pub stale: Arc<dyn Fn() -> Option<&'static str> + Send + Sync>,
    /// Whether identity providers may use plaintext beyond loopback.
    pub clear_text: bool,
    /// The address of links; `None` without `clients.function_domain`.
    pub link_base: Option<pontoon_auth::LinkBase>,
    /// How clients reach the nodes.
    pub access: ClientAccess,
    /// This node's TLS towards clients.
    pub frontend: Option<pontoon_net::tls::frontend::FrontendTls>,
    /// Set if this node orders public certificates.
    pub acme: Option<Arc<pontoon_acme::Settings>>,
    /// Adds the regions' locations and the note of this node's DNS server, if it has one.
    pub describe_dns: Arc<dyn Fn(&mut pontoon_proto::admin::Cluster) + Send + Sync>,
}

/// Describes how clients reach a node's advertised client address; `None` stands for the cluster's own name, if it has one.
pub type ClientAccess =
    Arc<dyn Fn(Option<&str>) -> Option<pontoon_proto::admin::ClientAccess> + Send + Sync>;

/// Serves the admin API, gRPC health and gRPC reflection until `stop` is cancelled. Uses TLS if the node is configured for it.
/// Clients authenticate with a token, not a certificate; those of `socket` need none.
///
/// # Errors
///
/// If the descriptors for reflection are invalid.
pub fn serve(
    listener: TcpListener,
    socket: Option<Socket>,
    context: Context,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), Box<dyn std::error::Error + Send + Sync>>> {
    // Boxed, so that it is compiled with this crate, and not with each change of the binary.
    Box::pin(run(listener, socket, context, stop))
}

async fn run(
    listener: TcpListener,
    socket: Option<Socket>,
    context: Context,
    stop: CancellationToken,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let (reporter, health) = tonic_health::server::health_reporter();
    reporter.set_serving::<AdminServer>().await;
    let port = Port::new("admin", context.peers.tls().cloned(), ClientAuth::None);
    let routes = REFLECTION
        .as_ref()?
        .clone()
        .add_service(AdminServer::new(Service(context)).max_decoding_message_size(REQUEST_MAX))
        .add_service(health);
    let server = || {
        let mut server = Server::new(routes.clone());
        server.timeout = Some(REQUEST_TIMEOUT);
        server
            .http2
            .max_concurrent_streams(REQUESTS_MAX)
            .max_header_list_size(HEADERS_MAX)
            .keep_alive_interval(Duration::from_secs(30));
        server
    };
    let local = socket.map(|socket| server().serve(Box::pin(socket.incoming()), stop.clone()));
    let serving = futures::future::join(
        server().serve(accept::incoming(listener, port), stop.clone()),
        futures::future::OptionFuture::from(local),
    );
    let grace_over = async {
        stop.cancelled().await;
        reporter.set_not_serving::<AdminServer>().await;
        tokio::time::sleep(STOP_GRACE).await;
    };
    tokio::select! {
        _ = serving => Ok(()),
        () = grace_over => Ok(()),
    }
}
