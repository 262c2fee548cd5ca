//! The CLI's connection to the admin API: reads the token, dials the first endpoint that responds, and converts connection and
//! gRPC errors to messages with exit codes.

use super::exit::{Code, CommandError};
use super::local;
use super::nouns::ApiArgs;
use super::target::{ENDPOINT, TOKEN_VARIABLE, Target};
use http::Uri;
use http::uri::{Authority, Scheme};
use pontoon_net::discovery;
use pontoon_net::grpc;
use pontoon_net::socket::{self, TcpStream};
use pontoon_net::text;
use pontoon_net::tls::Stream;
use pontoon_net::tls::dial::Trust;
use pontoon_proto::admin::GetClusterRequest;
use pontoon_proto::admin::admin_client::AdminClient;
use pontoon_proto::fault::Fault;
use pontoon_proto::format::MIN_SERVED_FORMAT;
use std::error::Error as _;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::Status;
use tonic::metadata::{Ascii, MetadataValue};

/// Timeout for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout of a request. The slowest one ends a session, which waits for its sidecar.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest response: 10,000 sessions of about 600 bytes each.
const MESSAGE_MAX: usize = 16 << 20;

/// A client of the admin API that sends the token with every request.
pub(super) type Client = AdminClient;

/// Connects to the first endpoint that responds.
///
/// # Errors
///
/// [`Code::Usage`] if an endpoint or the token is malformed or missing, [`Code::Unreachable`] if no node responds.
pub(super) async fn connect(api: &ApiArgs) -> Result<Client, CommandError> {
    let target = Target::of(api)?;
    if let Some(config) = target.local_config() {
        return client_over(local::connect(config).await?, "localhost", &target).await;
    }
    let token = authorization(&target)?;
    let mut failures = Vec::new();
    for one in target.nodes() {
        match connect_to(&one, token.clone()).await {
            Err(failure) if failure.code == Code::Unreachable => failures.push(failure.text),
            done => return done,
        }
    }
    Err(CommandError::new(Code::Unreachable, failures.join("\n")))
}

/// Connects, and fails if the cluster has a format from before the last release (O-UPG-1b). Its nodes would ignore some of the
/// requested settings or access restrictions.
pub(super) async fn connect_for_write(api: &ApiArgs) -> Result<Client, CommandError> {
    Ok(connect_to_served(api).await?.0)
}

/// As [`connect_for_write`], and fails at a node that would give omitted settings unsafe defaults, or ignore a patch (O-SET-4).
pub(super) async fn connect_for_patch(api: &ApiArgs) -> Result<Client, CommandError> {
    let (client, cluster) = connect_to_served(api).await?;
    let text = format!(
        "nothing was changed, because node {} is older than this command line: upgrade it, or use the command line of its release",
        cluster.answered_by
    );
    cluster
        .reads_patches
        .then_some(client)
        .ok_or_else(|| CommandError::new(Code::Other, text))
}

async fn connect_to_served(
    api: &ApiArgs,
) -> Result<(Client, pontoon_proto::admin::Cluster), CommandError> {
    let mut client = connect(api).await?;
    let cluster = client.get_cluster(GetClusterRequest {}).await;
    let cluster = cluster
        .map_err(|status| failure(api, &status))?
        .into_inner();
    // A node itself waits for a format that is about to rise.
    let coming = (!cluster.upgrade_waits).then_some(cluster.format_supported);
    if cluster.format.max(coming.unwrap_or(0)) >= u32::from(MIN_SERVED_FORMAT) {
        return Ok((client, cluster));
    }
    let text = format!(
        "nothing was changed, because the cluster has stored format {}, and this release needs format {MIN_SERVED_FORMAT}: upgrade all \
         nodes as in docs/upgrading.md and run `pontoon cluster finish-upgrade`, or use the command line of the nodes' release",
        cluster.format
    );
    Err(CommandError::new(Code::Other, text))
}

/// Parses the endpoint of one node.
///
/// # Errors
///
/// If it is not an HTTP or HTTPS address. The message shows the valid form.
pub(super) fn endpoint(to: &Target) -> Result<(Scheme, Authority), CommandError> {
    let url = match (to.endpoint.contains("://"), &to.ca_file) {
        (true, _) => to.endpoint.clone(),
        (false, None) => format!("http://{}", to.endpoint),
        (false, Some(_)) => format!("https://{}", to.endpoint),
    };
    let uri = url.parse::<Uri>().ok().map(Uri::into_parts);
    uri.and_then(|uri| Some((uri.scheme?, uri.authority?)))
        .filter(|(scheme, _)| [Scheme::HTTP, Scheme::HTTPS].contains(scheme))
        .ok_or_else(|| {
            CommandError::new(
                Code::Usage,
                format!(
                    "{:?} is not an endpoint: specify the admin address of a node as \
                     http://HOST:PORT or https://HOST:PORT",
                    to.endpoint
                ),
            )
        })
}

async fn connect_to(to: &Target, token: MetadataValue<Ascii>) -> Result<Client, CommandError> {
    let (scheme, authority) = endpoint(to)?;
    let host = authority.host();
    let address = match (authority.port_u16(), scheme.as_str()) {
        (None, _) if host.starts_with('_') => host.to_owned(),
        (Some(port), _) => format!("{host}:{port}"),
        (None, "https") => format!("{host}:443"),
        (None, _) => format!("{host}:80"),
    };
    if !to.dns.is_empty() {
        discovery::set_servers(&to.dns);
    }
    let stream = match scheme.as_str() {
        "https" => secure(to, &address).await?,
        _ => {
            let stream = dial(to, &address).await?;
            if !to.endpoint.contains("://") && !stream.is_to_loopback() {
                let text = format!(
                    "the admin token would go to {0} in plaintext: give the cluster's CA with --ca-file or PONTOON_CA_FILE, or, for a \
                     cluster without TLS, the endpoint http://{0}",
                    to.endpoint
                );
                return Err(CommandError::new(Code::Usage, text));
            }
            Stream::clear(stream)
        }
    };
    Ok(client_over(stream, authority.as_str(), to)
        .await?
        .authorization(token))
}

async fn client_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    authority: &str,
    to: &Target,
) -> Result<Client, CommandError> {
    let channel = grpc::channel(stream, authority, |endpoint| {
        endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
    });
    let channel = channel
        .await
        .map_err(|cause| connect_failure(&to.endpoint, cause))?;
    Ok(AdminClient::new(channel).max_decoding_message_size(MESSAGE_MAX))
}

async fn dial(to: &Target, address: &str) -> Result<TcpStream, CommandError> {
    let stream = socket::dial_wan(address, CONNECT_TIMEOUT).await;
    stream.map_err(|error| connect_failure(&to.endpoint, error.to_string()))
}

/// Connects with TLS.
async fn secure(to: &Target, address: &str) -> Result<Stream, CommandError> {
    let path = to.ca_file.as_deref().ok_or_else(|| {
        let text = "https:// needs the CA of the nodes' certificates: give its file with --ca-file or \
                    PONTOON_CA_FILE";
        CommandError::new(Code::Usage, text)
    })?;
    let trust = Trust::open(path).map_err(|problem| CommandError::new(Code::Usage, problem.0))?;
    let attempt = |trust: Trust| async move {
        let stream = dial(to, address).await?;
        let handshake = trust.http2_within(CONNECT_TIMEOUT, stream, address);
        handshake.await.map_err(|cause| {
            let text = format!(
                "the TLS handshake with the node at {} failed: {cause}",
                to.endpoint
            );
            CommandError::new(Code::Unreachable, text)
        })
    };
    trust.with_fallback(address, attempt).await
}

/// Turns the status of a failed request into an exit code and a text.
pub(super) fn failure(api: &ApiArgs, status: &Status) -> CommandError {
    let text = status.message();
    let endpoint = Target::of(api).map_or_else(|_| "the node".to_owned(), |to| to.endpoint);
    match status.code() {
        // A status with a source comes from tonic, not from a node: the connection failed.
        tonic::Code::Unavailable | tonic::Code::Internal | tonic::Code::Unknown
            if status.source().is_some() =>
        {
            connect_failure(&endpoint, text.into())
        }
        tonic::Code::Cancelled | tonic::Code::DeadlineExceeded if status.source().is_some() => {
            connect_failure(&endpoint, format!("no response within {REQUEST_TIMEOUT:?}"))
        }
        tonic::Code::Unavailable => CommandError::new(Code::Unreachable, text),
        tonic::Code::Cancelled | tonic::Code::DeadlineExceeded => CommandError::new(
            Code::Unreachable,
            format!(
                "{endpoint} timed out: the request may or may not have taken effect; check before you retry"
            ),
        ),
        // The client port rejects an admin token with this message.
        tonic::Code::Unauthenticated if text == Fault::InvalidCredential.row().text => {
            CommandError::new(
                Code::Usage,
                format!(
                    "{endpoint} is a client port, not the admin address of a node: the default admin port is 10080"
                ),
            )
        }
        tonic::Code::Unauthenticated if std::path::Path::new(local::SYSTEM_CONFIG).exists() => {
            CommandError::new(
                Code::Permission,
                format!(
                    "{text}. On this machine, root needs no token with --endpoint {}",
                    local::SYSTEM_CONFIG
                ),
            )
        }
        tonic::Code::Unauthenticated | tonic::Code::PermissionDenied => {
            CommandError::new(Code::Permission, text)
        }
        tonic::Code::InvalidArgument => CommandError::new(Code::Usage, text),
        tonic::Code::Internal | tonic::Code::Unknown | tonic::Code::DataLoss => {
            CommandError::new(Code::Bug, format!("{endpoint}: {text}"))
        }
        tonic::Code::Unimplemented => CommandError::new(
            Code::Other,
            format!(
                "{endpoint} does not support this request: is it the admin address of a node of this version?"
            ),
        ),
        _ => CommandError::new(Code::Other, text),
    }
}

fn connect_failure(endpoint: &str, cause: String) -> CommandError {
    let tls = if endpoint.starts_with("https://") {
        ""
    } else {
        "; a cluster with TLS needs https:// and --ca-file"
    };
    CommandError::new(
        Code::Unreachable,
        format!(
            "cannot connect to a node at {endpoint}: {cause}; check that the node is running, or \
             choose another one with --endpoint or PONTOON_ENDPOINT (`pontoon dev` starts a \
             cluster on this machine){tls}"
        ),
    )
}

fn authorization(to: &Target) -> Result<MetadataValue<Ascii>, CommandError> {
    let value = MetadataValue::try_from(format!("Bearer {}", token(to)?));
    let mut value = value.map_err(|error| CommandError::new(Code::Bug, error.to_string()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// The admin token of a target: printable ASCII.
pub(crate) fn token(to: &Target) -> Result<String, CommandError> {
    let (text, from) = match &to.token_file {
        Some(path) => {
            let text = text::read(path).map_err(|error| {
                CommandError::new(
                    Code::Usage,
                    format!("cannot read the token file {}: {error}", path.display()),
                )
            })?;
            (text, path.display().to_string())
        }
        None => {
            let text = std::env::var(TOKEN_VARIABLE).map_err(|_| {
                let text = "no admin token: set PONTOON_TOKEN, or give a file with --token-file";
                let is_new = to.endpoint == ENDPOINT && !std::path::Path::new(local::SYSTEM_CONFIG).exists();
                let text = if is_new {
                    format!("this machine has no node: run `pontoon init` to set one up. For an existing cluster, there is {text}")
                } else {
                    text.to_owned()
                };
                CommandError::new(Code::Usage, text)
            })?;
            (text, TOKEN_VARIABLE.to_string())
        }
    };
    // Errors never repeat the text, which may be some other secret.
    Some(text::secret(&text))
        .filter(|text| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic()))
        .map(str::to_owned)
        .ok_or_else(|| {
            CommandError::new(
                Code::Usage,
                format!("{from} must contain one admin token on one line"),
            )
        })
}
