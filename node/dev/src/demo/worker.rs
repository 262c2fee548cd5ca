//! The demo worker: an ordinary gRPC server, with health checking and reflection.
//!
//! The same port serves two plain HTTP requests. The sidecar sends `POST /session-ended` with the JSON
//! `{"request_id": "...", "reason": "..."}` when a session ends, which drops its sum. `GET /sessions` counts the
//! remaining sums.

use super::inference::grpc_inference_service_server::{
    GrpcInferenceService, GrpcInferenceServiceServer,
};
use super::inference::{
    ModelInferRequest, ModelInferResponse, ModelMetadataRequest, ModelMetadataResponse,
    ModelReadyRequest, ModelReadyResponse, ModelStreamInferResponse, ServerLiveRequest,
    ServerLiveResponse, ServerMetadataRequest, ServerMetadataResponse, ServerReadyRequest,
    ServerReadyResponse,
};
use super::model::{self, Memory, Rejection};
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pontoon_net::log;
use pontoon_net::log::LogFormat;
use pontoon_net::socket::{self, TcpListener, TcpStream};
use pontoon_net::stdout;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::grpc::Replies;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

/// The largest message that the worker accepts.
///
/// The proxy has no limit (C-LSN-2); this one protects a test machine's memory. Request and response are each held
/// once, so one call costs at most 512 MiB.
const MESSAGE_MAX: usize = 256 << 20;

/// The largest `POST /session-ended`: an id and a short reason.
const ENDED_MAX: usize = 4 << 10;

/// Streams on one connection: 100 unary and 100 streaming calls at once must fit on one tunnel
/// (C-FWD-5), with room to spare.
const STREAMS_MAX: u32 = 1024;

/// The options of `pontoon demo-worker`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Address to listen on; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:8001", value_name = "HOST:PORT")]
    pub listen: String,
    /// Name of the worker, which the model `sum` includes in its responses
    #[arg(long, default_value = "demo-worker")]
    pub name: String,
    /// Print the address once the worker is listening
    #[arg(long)]
    pub print_address: bool,
    /// Exit when standard input closes, so that this process never outlives its parent
    #[arg(long)]
    pub exit_with_stdin: bool,
}

/// Serves until a signal arrives or, if requested, standard input closes.
pub fn run(options: Options) -> LocalBoxFuture<'static, std::io::Result<()>> {
    Box::pin(execute(options))
}

async fn execute(options: Options) -> std::io::Result<()> {
    let listener = socket::listen("the demo worker", &options.listen).await?;
    // Wine 8 lists the process of a listener only after that has read an option, and `chaos/platforms` needs it.
    #[cfg(windows)]
    if let TcpListener::Os(socket) = &listener {
        socket.ttl()?;
    }
    let address = listener.local_addr()?;
    log::start("info", LogFormat::Text).map_err(std::io::Error::other)?;
    if options.print_address {
        stdout::line(address);
    }
    tracing::info!(%address, name = options.name, "the demo worker is listening");
    let worker = Worker::new(&options.name);
    tokio::select! {
        ended = worker.serve(listener) => ended,
        ended = pontoon_net::shutdown::requested(options.exit_with_stdin) => ended,
    }
}

/// The server's state: its name and its memory.
#[derive(Clone)]
pub struct Worker {
    name: Arc<str>,
    memory: Arc<Mutex<Memory>>,
}

impl Worker {
    /// Creates a worker without sessions.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            memory: Arc::default(),
        }
    }

    /// Accepts and serves connections indefinitely.
    pub async fn serve(self, listener: TcpListener) -> std::io::Result<()> {
        let routes = self.routes().await?;
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    drop(tasks::spawn(
                        Kind::Worker,
                        "demo connection",
                        connection(self.clone(), routes.clone(), stream),
                    ));
                }
                Err(error) => {
                    // Out of descriptors, most likely: the pause keeps the loop from spinning.
                    tracing::warn!(%error, "the demo worker cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    async fn routes(&self) -> std::io::Result<Routes> {
        let (reporter, health) = tonic_health::server::health_reporter();
        reporter.set_serving::<GrpcInferenceServiceServer>().await;
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(pontoon_proto::INFERENCE_DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .build_v1()
            .map_err(std::io::Error::other)?;
        let inference = GrpcInferenceServiceServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX);
        Ok(Routes::new(inference)
            .add_service(health)
            .add_service(reflection)
            .prepare())
    }

    fn infer(
        &self,
        session: Option<&str>,
        request: ModelInferRequest,
    ) -> Result<ModelInferResponse, Rejection> {
        self.memory().infer(&self.name, session, request)
    }

    /// The state is consistent after every step, so a panic in one call doesn't affect the others.
    fn memory(&self) -> parking_lot::MutexGuard<'_, Memory> {
        self.memory.lock()
    }
}

async fn connection(worker: Worker, routes: Routes, stream: TcpStream) {
    let service =
        hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| {
            let worker = worker.clone();
            let mut routes = routes.clone();
            async move {
                match (request.method(), request.uri().path()) {
                    (&http::Method::POST, "/session-ended") => {
                        Ok(session_ended(&worker, request).await)
                    }
                    (&http::Method::GET, "/sessions") => Ok(plain(
                        http::StatusCode::OK,
                        format!("{{\"sessions\": {}}}\n", worker.memory().len()),
                    )),
                    _ => tonic::codegen::Service::call(&mut routes, request).await,
                }
            }
        });
    let mut server = hyper_util::server::conn::auto::Builder::new(tasks::Executor);
    server
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_local_error_reset_streams(None)
        .max_header_list_size(64 << 10)
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(16 << 20);
    if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(error, "a connection of the demo worker ended");
    }
}

async fn session_ended(
    worker: &Worker,
    request: http::Request<hyper::body::Incoming>,
) -> http::Response<Body> {
    #[derive(serde::Deserialize)]
    struct Ended {
        request_id: String,
        reason: String,
    }
    let body = match Limited::new(request.into_body(), ENDED_MAX).collect().await {
        Ok(body) => body.to_bytes(),
        Err(error) => {
            return plain(
                http::StatusCode::BAD_REQUEST,
                format!("cannot read the body: {error}\n"),
            );
        }
    };
    match serde_json::from_slice::<Ended>(&body) {
        Ok(ended) => {
            let known = worker.memory().end(&ended.request_id);
            tracing::info!(
                session = ended.request_id,
                reason = ended.reason,
                known,
                "session ended"
            );
            plain(http::StatusCode::NO_CONTENT, String::new())
        }
        Err(error) => plain(
            http::StatusCode::BAD_REQUEST,
            format!("expected {{\"request_id\": \"...\", \"reason\": \"...\"}}: {error}\n"),
        ),
    }
}

fn plain(status: http::StatusCode, text: String) -> http::Response<Body> {
    let mut response = http::Response::new(Body::new(http_body_util::Full::new(
        bytes::Bytes::from(text),
    )));
    *response.status_mut() = status;
    response
}

/// The session id in a call's metadata.
fn session<T>(request: &Request<T>) -> Option<String> {
    let value = request.metadata().get("nvcf-reqid")?.to_str().ok()?;
    (!value.is_empty()).then(|| value.to_owned())
}

impl From<Rejection> for Status {
    fn from(refusal: Rejection) -> Self {
        let text = refusal.to_string();
        match refusal {
            Rejection::UnknownModel(_) => Status::not_found(text),
            Rejection::Malformed(_) | Rejection::NoSession => Status::invalid_argument(text),
            Rejection::Overflow => Status::out_of_range(text),
            Rejection::Full => Status::resource_exhausted(text),
        }
    }
}

#[tonic::async_trait]
impl GrpcInferenceService for Worker {
    async fn server_live(
        &self,
        _: Request<ServerLiveRequest>,
    ) -> Result<Response<ServerLiveResponse>, Status> {
        Ok(Response::new(ServerLiveResponse { live: true }))
    }

    async fn server_ready(
        &self,
        _: Request<ServerReadyRequest>,
    ) -> Result<Response<ServerReadyResponse>, Status> {
        Ok(Response::new(ServerReadyResponse { ready: true }))
    }

    async fn model_ready(
        &self,
        request: Request<ModelReadyRequest>,
    ) -> Result<Response<ModelReadyResponse>, Status> {
        let ModelReadyRequest { name, version } = request.into_inner();
        let ready = model::known(&name, &version).is_ok();
        Ok(Response::new(ModelReadyResponse { ready }))
    }

    async fn server_metadata(
        &self,
        _: Request<ServerMetadataRequest>,
    ) -> Result<Response<ServerMetadataResponse>, Status> {
        Ok(Response::new(ServerMetadataResponse {
            name: self.name.to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            extensions: Vec::new(),
        }))
    }

    async fn model_metadata(
        &self,
        request: Request<ModelMetadataRequest>,
    ) -> Result<Response<ModelMetadataResponse>, Status> {
        let ModelMetadataRequest { name, version } = request.into_inner();
        Ok(Response::new(model::metadata(&name, &version)?))
    }

    async fn model_infer(
        &self,
        request: Request<ModelInferRequest>,
    ) -> Result<Response<ModelInferResponse>, Status> {
        let session = session(&request);
        Ok(Response::new(
            self.infer(session.as_deref(), request.into_inner())?,
        ))
    }

    async fn model_stream_infer(
        &self,
        request: Request<Streaming<ModelInferRequest>>,
    ) -> Result<Response<Replies<ModelStreamInferResponse>>, Status> {
        let worker = self.clone();
        let session = session(&request);
        // The next request is read only after a response is sent, which applies backpressure to a client that doesn't
        // read.
        let answers = request.into_inner().map(move |request| {
            Ok(match worker.infer(session.as_deref(), request?) {
                Ok(answer) => ModelStreamInferResponse {
                    error_message: String::new(),
                    infer_response: Some(answer),
                },
                Err(refusal) => ModelStreamInferResponse {
                    error_message: refusal.to_string(),
                    infer_response: None,
                },
            })
        });
        Ok(Response::new(answers.boxed()))
    }
}
