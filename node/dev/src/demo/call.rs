//! `pontoon call`: calls the demo function like any client, and prints the response.
//!
//! It reads the same four environment variables as other clients, so that one set of `export` lines serves all. The API
//! key comes from the environment or a file, never from a flag: flags are visible to every user of the machine.

use super::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use super::inference::model_infer_request::InferInputTensor;
use super::inference::{InferTensorContents, ModelInferRequest, ModelInferResponse};
use super::tensor;
use futures::future::LocalBoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use pontoon_net::clock;
use pontoon_net::grpc;
use pontoon_net::socket;
use pontoon_net::stdout;
use pontoon_net::text;
use pontoon_net::tls::Stream;
use pontoon_net::tls::dial::Trust;
use pontoon_proto::grpc::code_name;
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The default port of a gateway address.
const PORT: u16 = 10081;

/// The same for `https://`.
const TLS_PORT: u16 = 10443;

/// The port of a server with a public certificate, whose URL `publish` prints without one.
const PUBLIC_PORT: u16 = 443;

/// The connect timeout.
const DIAL_WITHIN: Duration = Duration::from_secs(5);

/// The interval of the messages of `--stream`.
const STREAM_INTERVAL: Duration = Duration::from_secs(1);

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// One line of text per call
    Text,
    /// One JSON object per call, each on one line
    Json,
}

/// The options of `pontoon call`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Address of a node or load balancer; use https:// for TLS, or http:// for plaintext beyond loopback. The default port is 10081. With https://, it is 443, or
    /// 10443 if there is a CA file
    #[arg(
        long,
        env = "GRPC_GATEWAY_ADDR",
        value_name = "HOST[:PORT]",
        default_value = "127.0.0.1"
    )]
    pub endpoint: String,
    /// CA certificate file to verify the server, for https:// [default: the system's CAs]
    #[arg(long, env = "PONTOON_CA_FILE", value_name = "PATH")]
    pub ca_file: Option<PathBuf>,
    /// Function to call
    #[arg(long, env = "FUNCTION_ID", value_name = "UUID")]
    pub function_id: Option<String>,
    /// Version of the function [default: any active one]
    #[arg(long, env = "FUNCTION_VERSION_ID", value_name = "UUID")]
    pub function_version_id: Option<String>,
    /// File with the API key [default: the environment variable API_KEY]
    #[arg(long, value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,
    /// Request id of the session to resume [default: open a new session]
    #[arg(long, value_name = "ID")]
    pub request_id: Option<String>,
    /// Number to add to the session's running sum
    #[arg(
        long,
        default_value_t = 1,
        allow_negative_numbers = true,
        value_name = "N"
    )]
    pub x: i64,
    /// Number of sequential calls to make on one connection
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub times: u32,
    /// Send the calls as messages of one stream, one per second, without a timeout
    #[arg(long, conflicts_with = "timeout")]
    pub stream: bool,
    /// Timeout for each call, from 1s to 1d; a bare number is in seconds
    #[arg(long, default_value = "30s", value_name = "DURATION", value_parser = timeout)]
    pub timeout: Duration,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = pontoon_net::duration::or_seconds(text)?;
    let is_valid = (Duration::from_secs(1)..=Duration::from_secs(86_400)).contains(&timeout);
    is_valid
        .then_some(timeout)
        .ok_or_else(|| "must be from 1s to 1d".to_owned())
}

/// The error of a call, with a message for the user.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Something that the call needs is missing or malformed.
    #[error("{0}")]
    Usage(String),
    /// The connection failed.
    #[error("cannot connect to {endpoint}: {cause}")]
    Connect {
        /// The address that was dialed.
        endpoint: String,
        /// The innermost cause.
        cause: String,
    },
    /// The call ended with an error status.
    #[error("{}: {}{}", code_name(.status.code()), .status.message(), .request_id.as_ref().map(|id| format!(" (request id {id})")).unwrap_or_default())]
    Status {
        /// The gRPC status.
        status: Box<Status>,
        /// The session, if the response named one.
        request_id: Option<String>,
    },
    /// The response is not from the demo function.
    #[error("the response has no output `{0}`: check that FUNCTION_ID is the demo function")]
    UnexpectedResponse(&'static str),
}

impl Error {
    /// The exit code: 64 for a usage error, 1 for a failed call.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 64,
            _ => 1,
        }
    }
}

/// The response to one call.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CallResponse {
    /// The session's running sum.
    pub sum: i64,
    /// The worker's name.
    pub worker: String,
    /// The session's id, as the worker got it.
    pub session: String,
    /// The session's id, as the client got it.
    pub request_id: String,
    /// From the request's first byte to the response's last, milliseconds.
    pub latency_ms: f64,
}

/// Makes the calls, and prints each response as it arrives.
pub fn run(options: Options) -> LocalBoxFuture<'static, Result<(), Error>> {
    Box::pin(execute(options))
}

async fn execute(options: Options) -> Result<(), Error> {
    let x = options.x;
    let times = options.times;
    let output = options.output;
    let is_stream = options.stream;
    let caller = Caller::connect(&settings(options)?).await?;
    let mut answers = if is_stream {
        caller.stream(x, times).await?
    } else {
        stream::iter(0..times).then(|_| caller.call(x)).boxed()
    };
    while let Some(answer) = answers.try_next().await? {
        let line = match output {
            Output::Text => format!(
                "sum {}  worker {}  session {}  request id {}  {:.2} ms",
                answer.sum, answer.worker, answer.session, answer.request_id, answer.latency_ms
            ),
            Output::Json => serde_json::json!(answer).to_string(),
        };
        if !stdout::line(line) {
            break;
        }
    }
    Ok(())
}

/// The endpoint and metadata of the calls.
#[derive(Clone)]
pub struct CallSettings {
    /// The address to call, as in [`Options::endpoint`].
    pub endpoint: String,
    /// The CA file for `https://`. `None` trusts the system's CAs.
    pub ca_file: Option<PathBuf>,
    /// The API key.
    pub api_key: String,
    /// The function to call.
    pub function_id: String,
    /// The version. `None` selects any active one.
    pub function_version_id: Option<String>,
    /// The session to resume. `None` opens a new one.
    pub request_id: Option<String>,
    /// The timeout of one call.
    pub timeout: Duration,
}

fn settings(options: Options) -> Result<CallSettings, Error> {
    let key = match &options.api_key_file {
        Some(path) => text::read(path).map_err(|error| {
            let path = path.display();
            Error::Usage(format!("cannot read the API key in {path}: {error}"))
        })?,
        None => std::env::var("API_KEY").map_err(|_| {
            Error::Usage("no API key: set API_KEY or use --api-key-file".to_owned())
        })?,
    };
    Ok(CallSettings {
        endpoint: options.endpoint,
        ca_file: options.ca_file,
        api_key: text::secret(&key).to_owned(),
        function_id: options.function_id.ok_or_else(|| {
            Error::Usage("no function: set FUNCTION_ID or use --function-id".to_owned())
        })?,
        function_version_id: options
            .function_version_id
            .filter(|version| !version.is_empty()),
        request_id: options.request_id,
        timeout: options.timeout,
    })
}

/// A connection, with the metadata to send with each call.
pub struct Caller {
    client: GrpcInferenceServiceClient,
    metadata: MetadataMap,
    timeout: Duration,
}

impl Caller {
    /// Connects.
    pub async fn connect(settings: &CallSettings) -> Result<Self, Error> {
        let metadata = metadata(settings)?;
        let has_ca_file = settings.ca_file.is_some();
        let tls_port = if has_ca_file { TLS_PORT } else { PUBLIC_PORT };
        let address = address(&settings.endpoint, tls_port)?;
        if let Err(error) = address.parse::<http::uri::Authority>() {
            return Err(Error::Usage(format!(
                "`{address}` is not a valid address: {error}"
            )));
        }
        let is_secure = settings.endpoint.starts_with("https://");
        let trust = is_secure.then(|| trust(settings)).transpose()?;
        let failed = |cause| Error::Connect {
            endpoint: address.clone(),
            cause,
        };
        let stream = socket::dial_wan(&address, DIAL_WITHIN).await;
        let stream = stream.map_err(|error| failed(error.to_string()))?;
        if !settings.endpoint.contains("://") && !stream.is_to_loopback() {
            return Err(Error::Usage(format!(
                "the API key would go to {0} in plaintext: use https://{0}, or, for a cluster without TLS, http://{0}",
                settings.endpoint
            )));
        }
        let channel = channel(stream, &address, trust, has_ca_file)
            .await
            .map_err(failed)?;
        Ok(Self {
            client: GrpcInferenceServiceClient::new(channel),
            metadata,
            timeout: settings.timeout,
        })
    }

    /// Adds `x` to the session's running sum.
    pub async fn call(&self, x: i64) -> Result<CallResponse, Error> {
        let mut request = Request::new(sum(x));
        *request.metadata_mut() = self.metadata.clone();
        request.set_timeout(self.timeout);
        let began = clock::now();
        let mut client = self.client.clone();
        let response = client.model_infer(request).await.map_err(failed)?;
        let latency = began.elapsed();
        let request_id = request_id(response.metadata()).unwrap_or_default();
        read(response.into_inner(), request_id, latency)
    }

    /// Adds `x` to the sum once a second, `times` times, on one stream.
    async fn stream(
        &self,
        x: i64,
        times: u32,
    ) -> Result<BoxStream<'_, Result<CallResponse, Error>>, Error> {
        let began = clock::now();
        let due = move |number| began + STREAM_INTERVAL * number;
        let mut request = Request::new(stream::iter(0..times).then(move |number| async move {
            tokio::time::sleep_until(due(number)).await;
            sum(x)
        }));
        *request.metadata_mut() = self.metadata.clone();
        let response = self
            .client
            .clone()
            .model_stream_infer(request)
            .await
            .map_err(failed)?;
        let id = request_id(response.metadata()).unwrap_or_default();
        let messages = response.into_inner().zip(stream::iter(0..));
        let answers = messages.map(move |(message, number)| {
            let message = message.map_err(failed)?;
            let response = message
                .infer_response
                .ok_or_else(|| failed(Status::unknown(message.error_message)))?;
            read(response, id.clone(), due(number).elapsed())
        });
        Ok(answers.boxed())
    }
}

fn failed(status: Status) -> Error {
    Error::Status {
        request_id: request_id(status.metadata()),
        status: Box::new(status),
    }
}

fn trust(settings: &CallSettings) -> Result<Trust, Error> {
    let trust = match &settings.ca_file {
        Some(file) => Trust::open(file),
        None => Trust::with_system(None),
    };
    trust.map_err(|problem| Error::Usage(problem.0))
}

/// Opens a channel, over TLS if `trust` is set.
async fn channel(
    stream: socket::TcpStream,
    address: &str,
    trust: Option<Trust>,
    has_ca_file: bool,
) -> Result<Channel, String> {
    let stream = match trust {
        Some(trust) if has_ca_file => trust.http2_within(DIAL_WITHIN, stream, address).await?,
        // A public certificate may be a load balancer's. If it is not trusted, the error advises --ca-file.
        Some(trust) => clock::within(DIAL_WITHIN, trust.ingress_http2(stream, address))
            .await
            .ok_or("TLS handshake timed out")??,
        None => Stream::clear(stream),
    };
    grpc::channel(stream, address, |endpoint| endpoint).await
}

fn metadata(settings: &CallSettings) -> Result<MetadataMap, Error> {
    let mut map = MetadataMap::new();
    let mut put = |name: &'static str, value: &str, what: &str| -> Result<(), Error> {
        let mut value: MetadataValue<Ascii> = value.parse().map_err(|_| {
            Error::Usage(format!(
                "{what} contains characters that are not allowed in gRPC metadata"
            ))
        })?;
        value.set_sensitive(name == "authorization");
        map.insert(name, value);
        Ok(())
    };
    put(
        "authorization",
        &format!("Bearer {}", settings.api_key),
        "the API key",
    )?;
    put("function-id", &settings.function_id, "FUNCTION_ID")?;
    if let Some(version) = &settings.function_version_id {
        put("function-version-id", version, "FUNCTION_VERSION_ID")?;
    }
    if let Some(id) = &settings.request_id {
        put("nvcf-reqid", id, "--request-id")?;
    }
    Ok(map)
}

/// Appends the default port to an address without one. IPv6 addresses are in brackets.
fn address(endpoint: &str, tls_port: u16) -> Result<String, Error> {
    let (host, port) = match endpoint.strip_prefix("https://") {
        Some(host) => (host, tls_port),
        None => (endpoint.strip_prefix("http://").unwrap_or(endpoint), PORT),
    };
    let host = host.trim_end_matches('/');
    if host.is_empty() || host.contains("://") {
        return Err(Error::Usage(format!(
            "`{endpoint}` is not an address of the form HOST or HOST:PORT"
        )));
    }
    let after_brackets = host.rsplit_once(']').map_or(host, |(_, rest)| rest);
    Ok(if after_brackets.contains(':') {
        host.to_owned()
    } else {
        format!("{host}:{port}")
    })
}

fn sum(x: i64) -> ModelInferRequest {
    ModelInferRequest {
        model_name: "sum".to_owned(),
        inputs: vec![InferInputTensor {
            name: "x".to_owned(),
            datatype: "INT64".to_owned(),
            shape: vec![1],
            contents: Some(InferTensorContents {
                int64_contents: vec![x],
                ..Default::default()
            }),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn read(
    response: ModelInferResponse,
    request_id: String,
    latency: Duration,
) -> Result<CallResponse, Error> {
    let outputs = tensor::outputs(response);
    let find = |name: &'static str| {
        outputs
            .iter()
            .find(|output| output.name == name)
            .ok_or(Error::UnexpectedResponse(name))
    };
    let text = |name| {
        Ok(find(name)?
            .as_text()
            .ok_or(Error::UnexpectedResponse(name))?
            .to_owned())
    };
    Ok(CallResponse {
        sum: find("sum")?
            .as_int64()
            .ok_or(Error::UnexpectedResponse("sum"))?,
        worker: text("worker")?,
        session: text("session")?,
        request_id,
        latency_ms: latency.as_secs_f64() * 1e3,
    })
}

fn request_id(metadata: &MetadataMap) -> Option<String> {
    Some(metadata.get("nvcf-reqid")?.to_str().ok()?.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_gets_that_of_its_scheme() {
        for (given, wanted) in [
            ("127.0.0.1", "127.0.0.1:10081"),
            ("127.0.0.1:5", "127.0.0.1:5"),
            ("http://gate.example/", "gate.example:10081"),
            ("[::1]", "[::1]:10081"),
            ("[::1]:7", "[::1]:7"),
            ("https://gate.example", "gate.example:10443"),
            ("https://gate.example:443/", "gate.example:443"),
        ] {
            assert_eq!(address(given, TLS_PORT).unwrap(), wanted);
        }
        assert!(address("", TLS_PORT).is_err());
        assert!(address("ftp://gate.example", TLS_PORT).is_err());
    }

    #[test]
    fn a_failed_call_names_its_status_and_its_session() {
        let error = Error::Status {
            status: Box::new(Status::not_found("no existing session found")),
            request_id: Some("an-id".to_owned()),
        };
        assert_eq!(
            error.to_string(),
            "NOT_FOUND: no existing session found (request id an-id)"
        );
        assert_eq!(error.exit_code(), 1);
    }
}
