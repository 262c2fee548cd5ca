//! The code that all generated gRPC clients and servers share, so that it is compiled only once.
//!
//! tonic's machinery is generic over the messages of each call, and there are about 60 calls. A unary call crosses it
//! here as bytes, so that only encoding and decoding are compiled for each type. The few streaming calls use tonic's own
//! codec.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::uri::PathAndQuery;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, IntoStreamingRequest, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

/// The future of a call's response or error status.
pub type Answer<T> = BoxFuture<'static, Result<Response<T>, Status>>;

/// A server's stream of response messages.
pub type Replies<T> = BoxStream<'static, Result<T, Status>>;

/// The future of a server's HTTP response.
pub(crate) type Served = BoxFuture<'static, Result<http::Response<Body>, !>>;

/// The status code by its name in the gRPC specification.
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// A message of any type, ready to be written.
trait Outgoing: Send + Sync {
    fn write(&self, to: &mut EncodeBuf<'_>) -> Result<(), Status>;
}

impl<M: Message> Outgoing for M {
    fn write(&self, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // The buffer grows, so this fails only by a bug.
        self.encode(to)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// A boxed outgoing message. Without a named type the compiler can't prove that the futures that hold it are `Send`.
struct Written(Box<dyn Outgoing>);

/// A codec that encodes any message, and decodes to raw bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Written;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Written;
    type Error = Status;

    fn encode(&mut self, item: Self::Item, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        item.0.write(to)
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        use bytes::Buf as _;
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

/// Maximum sizes of decoded and encoded messages, in bytes; `None` uses tonic's default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    pub(crate) decoding: Option<usize>,
    pub(crate) encoding: Option<usize>,
}

/// The part of a client that doesn't depend on the service.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    channel: Channel,
    pub(crate) authorization: Option<MetadataValue<Ascii>>,
    pub(crate) limits: Limits,
}

type Grpc = tonic::client::Grpc<Channel>;

impl Caller {
    pub(crate) fn new(channel: Channel) -> Self {
        Self {
            channel,
            authorization: None,
            limits: Limits::default(),
        }
    }

    fn grpc(&self) -> Grpc {
        let mut grpc = Grpc::new(self.channel.clone());
        if let Some(limit) = self.limits.decoding {
            grpc = grpc.max_decoding_message_size(limit);
        }
        if let Some(limit) = self.limits.encoding {
            grpc = grpc.max_encoding_message_size(limit);
        }
        grpc
    }

    fn authorize<T>(&self, mut request: Request<T>) -> Request<T> {
        if let Some(value) = &self.authorization {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        request
    }

    /// Makes a unary call.
    pub(crate) fn unary<Q, R>(&self, path: &'static str, request: Request<Q>) -> Answer<R>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let answer = self.raw(path, request.map(|message| Written(Box::new(message))));
        Box::pin(async move {
            let (metadata, bytes, extensions) = answer.await?.into_parts();
            Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
        })
    }

    fn raw(&self, path: &'static str, request: Request<Written>) -> Answer<Bytes> {
        let mut grpc = self.grpc();
        let request = self.authorize(request);
        Box::pin(async move {
            ready(&mut grpc).await?;
            grpc.unary(request, PathAndQuery::from_static(path), Raw)
                .await
        })
    }

    /// Makes a client-streaming call.
    pub(crate) fn client_streaming<Q, R>(
        &self,
        path: &'static str,
        request: Request<BoxStream<'static, Q>>,
    ) -> Answer<R>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.grpc();
        let request = self.authorize(request);
        Box::pin(async move {
            ready(&mut grpc).await?;
            let codec = ProstCodec::<Q, R>::default();
            grpc.client_streaming(request, PathAndQuery::from_static(path), codec)
                .await
        })
    }

    /// Makes a server-streaming call.
    pub(crate) fn server_streaming<Q, R>(
        &self,
        path: &'static str,
        request: Request<Q>,
    ) -> Answer<Streaming<R>>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let one = |message| Box::pin(futures::stream::iter([message])) as _;
        self.streaming(path, request.map(one))
    }

    /// Makes a bidirectional streaming call.
    pub(crate) fn streaming<Q, R>(
        &self,
        path: &'static str,
        request: Request<BoxStream<'static, Q>>,
    ) -> Answer<Streaming<R>>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self.grpc();
        let request = self.authorize(request);
        Box::pin(async move {
            ready(&mut grpc).await?;
            let codec = ProstCodec::<Q, R>::default();
            grpc.streaming(request, PathAndQuery::from_static(path), codec)
                .await
        })
    }
}

async fn ready(grpc: &mut Grpc) -> Result<(), Status> {
    grpc.ready()
        .await
        .map_err(|error| Status::unknown(format!("Service was not ready: {error}")))
}

/// Boxes a request stream, so that all have one type.
pub(crate) fn boxed<Q: 'static>(
    request: impl IntoStreamingRequest<Message = Q>,
) -> Request<BoxStream<'static, Q>> {
    request
        .into_streaming_request()
        .map(|stream| Box::pin(stream) as _)
}

type Handler<Q, R> = Box<dyn FnOnce(Request<Q>) -> Answer<R> + Send>;

/// Adapts a handler to tonic's service traits. It is called once.
struct Once<Q, R>(Option<Handler<Q, R>>);

/// The same adapter for a streaming response.
struct Stream<Q, R>(Once<Streaming<Q>, Replies<R>>);

impl<Q, R> Once<Q, R> {
    fn new(handler: Handler<Q, R>) -> Self {
        Self(Some(handler))
    }

    fn run(&mut self, request: Request<Q>) -> Answer<R> {
        match self.0.take() {
            Some(handler) => handler(request),
            None => Box::pin(async { Err(Status::internal("called twice")) }),
        }
    }
}

impl tonic::server::UnaryService<Bytes> for Once<Bytes, Written> {
    type Response = Written;
    type Future = Answer<Written>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.run(request)
    }
}

impl<Q, R> tonic::server::ClientStreamingService<Q> for Once<Streaming<Q>, R> {
    type Response = R;
    type Future = Answer<R>;

    fn call(&mut self, request: Request<Streaming<Q>>) -> Self::Future {
        self.run(request)
    }
}

impl<Q, R> tonic::server::StreamingService<Q> for Stream<Q, R> {
    type Response = R;
    type ResponseStream = Replies<R>;
    type Future = Answer<Replies<R>>;

    fn call(&mut self, request: Request<Streaming<Q>>) -> Self::Future {
        self.0.run(request)
    }
}

fn server<C: Codec>(codec: C, limits: Limits) -> tonic::server::Grpc<C> {
    tonic::server::Grpc::new(codec).apply_max_message_size_config(limits.decoding, limits.encoding)
}

/// Serves a unary call.
pub(crate) fn serve_unary<Q, R>(
    limits: Limits,
    request: http::Request<Body>,
    handler: impl FnOnce(Request<Q>) -> Answer<R> + Send + 'static,
) -> Served
where
    Q: Message + Default + 'static,
    R: Message + 'static,
{
    let raw = move |request: Request<Bytes>| -> Answer<Written> {
        let (metadata, extensions, bytes) = request.into_parts();
        let answer = decode(bytes)
            .map(|message| handler(Request::from_parts(metadata, extensions, message)));
        Box::pin(async move { Ok(answer?.await?.map(|message| Written(Box::new(message)))) })
    };
    serve_raw(limits, request, Box::new(raw))
}

fn serve_raw(
    limits: Limits,
    request: http::Request<Body>,
    handler: Handler<Bytes, Written>,
) -> Served {
    Box::pin(async move {
        let mut grpc = server(Raw, limits);
        Ok(grpc.unary(Once::new(handler), request).await)
    })
}

/// Serves a client-streaming call.
pub(crate) fn serve_client_streaming<Q, R>(
    limits: Limits,
    request: http::Request<Body>,
    handler: impl FnOnce(Request<Streaming<Q>>) -> Answer<R> + Send + 'static,
) -> Served
where
    Q: Message + Default + 'static,
    R: Message + 'static,
{
    let handler: Handler<Streaming<Q>, R> = Box::new(handler);
    Box::pin(async move {
        let mut grpc = server(ProstCodec::<R, Q>::default(), limits);
        Ok(grpc.client_streaming(Once::new(handler), request).await)
    })
}

/// Serves a server-streaming call.
pub(crate) fn serve_server_streaming<Q, R>(
    limits: Limits,
    request: http::Request<Body>,
    handler: impl FnOnce(Request<Q>) -> Answer<Replies<R>> + Send + 'static,
) -> Served
where
    Q: Message + Default + 'static,
    R: Message + 'static,
{
    serve_streaming(limits, request, move |request: Request<Streaming<Q>>| {
        let (metadata, extensions, mut messages) = request.into_parts();
        Box::pin(async move {
            let message = messages.message().await?;
            let message =
                message.ok_or_else(|| Status::invalid_argument("missing request message"))?;
            handler(Request::from_parts(metadata, extensions, message)).await
        })
    })
}

/// Serves a bidirectional streaming call.
pub(crate) fn serve_streaming<Q, R>(
    limits: Limits,
    request: http::Request<Body>,
    handler: impl FnOnce(Request<Streaming<Q>>) -> Answer<Replies<R>> + Send + 'static,
) -> Served
where
    Q: Message + Default + 'static,
    R: Message + 'static,
{
    let handler: Handler<Streaming<Q>, Replies<R>> = Box::new(handler);
    Box::pin(async move {
        let mut grpc = server(ProstCodec::<R, Q>::default(), limits);
        Ok(grpc.streaming(Stream(Once::new(handler)), request).await)
    })
}

/// Responds with UNIMPLEMENTED to a call of an unknown method.
pub(crate) fn unimplemented() -> Served {
    Box::pin(async { Ok(Status::unimplemented("").into_http()) })
}
