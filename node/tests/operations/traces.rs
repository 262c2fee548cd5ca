//! Spans for an OpenTelemetry collector.

use crate::support::cluster::{self, Cluster};
use crate::support::{raw, turn, wait};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use pontoon_net::clock;
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

/// What a client says of its trace: the flags want it recorded.
const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// How long spans may take to come: they are sent five times a second here, by busy machines.
const WITHIN: Duration = Duration::from_secs(20);

/// How long the exporter waits for a collector. Whoever waited for that would take as long.
const EXPORT_WITHIN: Duration = Duration::from_secs(10);

/// A collector that keeps what it gets.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let resources = request.into_inner().resource_spans.into_iter();
        let scopes = resources.flat_map(|resource| resource.scope_spans);
        let mut spans = self.0.lock().expect("no test failed with it");
        spans.extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// The first span for which `wanted` holds, once it is there.
    #[track_caller]
    fn wait_for(&self, what: &str, wanted: impl Fn(&Span) -> bool) -> Span {
        wait::until(WITHIN, what, || {
            let spans = self.0.lock().expect("no test failed with it");
            spans.iter().find(|span| wanted(span)).cloned()
        })
    }
}

fn value<'a>(span: &'a Span, key: &str) -> Option<&'a Value> {
    let found = span.attributes.iter().find(|one| one.key == key)?;
    found.value.as_ref()?.value.as_ref()
}

/// Starts a cluster that sends its spans there.
fn traced(collector: &str) -> Cluster {
    let environment = [
        ("PONTOON__TRACES__COLLECTOR", collector),
        ("OTEL_BSP_SCHEDULE_DELAY", "200"),
    ];
    Cluster::start_with(&cluster::folder(), &["--slots", "8"], &environment)
}

fn connect(cluster: &Cluster) -> raw::Connection {
    raw::Connection::open(&cluster.ready().nodes[0].client)
}

/// One gRPC call to the demo's worker; the id of its session, which is the connection's.
fn call(cluster: &Cluster, connection: &raw::Connection) -> String {
    let ready = cluster.ready();
    let headers = [
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("authorization", ready.bearer.as_str()),
        ("function-id", ready.function_id.as_str()),
        ("traceparent", TRACEPARENT),
    ];
    let path = "/inference.GRPCInferenceService/ServerLive";
    let answer = connection.exchange("POST", path, &headers);
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.header("nvcf-reqid").to_owned()
}

#[test]
fn a_collector_sees_a_call_in_its_callers_trace_and_the_tunnel_within_it() {
    let _turn = turn();
    let runtime = Runtime::new().expect("a runtime");
    let collector = Collector::default();
    let listener = runtime.block_on(pontoon_net::socket::listen("collector", "127.0.0.1:0"));
    let listener = listener.expect("a port");
    let address = listener.local_addr().expect("an address");
    let service = TraceServiceServer::new(collector.clone());
    let server = tonic::transport::Server::builder().add_service(service);
    runtime.spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));

    let cluster = traced(&format!("http://{address}"));
    let session = call(&cluster, &connect(&cluster));
    let traced = collector.wait_for("the span of the call", |span| {
        value(span, "pontoon.session") == Some(&Value::StringValue(session.clone()))
            && span.name == "call"
    });
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let [trace, parent]: [String; 2] = [hex(&traced.trace_id), hex(&traced.parent_span_id)];
    assert_eq!(format!("00-{trace}-{parent}-01"), TRACEPARENT);
    let status = value(&traced, "http.response.status_code");
    assert_eq!(status, Some(&Value::IntValue(200)));
    let tunnel = collector.wait_for("the span of its tunnel", |span| {
        span.name == "tunnel" && span.parent_span_id == traced.span_id
    });
    assert_eq!(tunnel.start_time_unix_nano, traced.start_time_unix_nano);
    assert!(tunnel.end_time_unix_nano <= traced.end_time_unix_nano);
    collector.wait_for("the span of its connection", |span| {
        span.name == "connection"
            && value(span, "pontoon.connection") == value(&traced, "pontoon.connection")
    });
}

#[test]
fn a_collector_that_never_answers_delays_no_call_and_no_end() {
    let _turn = turn();
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = silent.local_addr().expect("an address");
    let cluster = traced(&format!("http://{address}"));
    let connection = connect(&cluster);
    for _ in 0..20 {
        let began = clock::now();
        call(&cluster, &connection);
        assert!(began.elapsed() < EXPORT_WITHIN);
    }
    let (began, name) = (clock::now(), &cluster.ready().nodes[1].name);
    cluster.stop(name);
    assert!(began.elapsed() < EXPORT_WITHIN);
}
