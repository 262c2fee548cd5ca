//! Exports trace spans to an OpenTelemetry collector. This is the only file that uses that library.
//!
//! Nothing is traced before [`start`]. Finished spans wait in the library's bounded queue, and a background thread
//! sends them. If the collector is slow or down, spans are dropped, and no call waits for it.

use crate::text;
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanKind, Status, TraceContextExt as _, Tracer as _,
    TracerProvider as _,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use pontoon_proto::trace::Trace;
use std::borrow::Cow;
use std::fmt::Display;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// The timeout for sending the last spans at exit.
const LAST_WITHIN: Duration = Duration::from_secs(1);

static TRACING: OnceLock<Tracing> = OnceLock::new();

struct Tracing {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

/// The collector, the sampling rate, and this node's identity.
#[derive(Clone, Debug)]
pub struct Settings<'a> {
    /// The collector's port for OTLP over gRPC, as a URL; overrides `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub collector: Option<&'a str>,
    /// The share of calls that is traced if callers don't decide it, from 0 to 1; overrides `OTEL_TRACES_SAMPLER`.
    pub share: Option<f64>,
    /// This node's name.
    pub node: &'a str,
    /// Its region's name.
    pub region: &'a str,
}

/// An environment variable. An empty one counts as unset, as OpenTelemetry's specification says.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// An option of the OTLP exporter: the variable for traces, or else the one for all signals.
fn otlp_option(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// The collector that the environment names, if this exporter can use it.
fn collector_from_environment() -> Option<String> {
    let exporters = variable("OTEL_TRACES_EXPORTER");
    let is_otlp = |name: &str| name.trim().eq_ignore_ascii_case("otlp");
    let endpoint = otlp_option("ENDPOINT")
        .filter(|_| exporters.is_none_or(|names| names.split(',').any(is_otlp)))?;
    if let Some(protocol) =
        otlp_option("PROTOCOL").filter(|protocol| !protocol.eq_ignore_ascii_case("grpc"))
    {
        tracing::warn!(
            protocol,
            "OTEL_EXPORTER_OTLP_ENDPOINT is ignored, because nodes export spans over gRPC only: set traces.collector"
        );
        return None;
    }
    Some(endpoint)
}

/// TLS to the collector: with the machine's CAs, or with the certificates that the environment names.
fn tls() -> Result<ClientTlsConfig, String> {
    let read = |name: &str| {
        let content = otlp_option(name).map(|path| {
            text::read(Path::new(&path))
                .map_err(|error| format!("OTEL_EXPORTER_OTLP_{name}: cannot read {path}: {error}"))
        });
        content.transpose()
    };
    let tls = match read("CERTIFICATE")? {
        Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)),
        None => ClientTlsConfig::new().with_native_roots(),
    };
    match (read("CLIENT_CERTIFICATE")?, read("CLIENT_KEY")?) {
        (Some(certificate), Some(key)) => Ok(tls.identity(Identity::from_pem(certificate, key))),
        (None, None) => Ok(tls),
        _ => Err("set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY, or neither".to_owned()),
    }
}

fn exporter(collector: &str) -> Result<SpanExporter, String> {
    let is_insecure =
        otlp_option("INSECURE").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let url = if collector.contains("://") {
        collector.to_owned()
    } else if is_insecure {
        format!("http://{collector}")
    } else {
        format!("https://{collector}")
    };
    let mut builder = SpanExporter::builder().with_tonic().with_endpoint(&url);
    if url.to_ascii_lowercase().starts_with("https://") {
        builder = builder.with_tls_config(tls()?);
    }
    builder.build().map_err(|error| error.to_string())
}

/// Describes this node. `OTEL_RESOURCE_ATTRIBUTES` overrides these attributes, and `OTEL_SERVICE_NAME` overrides that.
fn resource(settings: &Settings<'_>) -> Resource {
    Resource::builder()
        .with_service_name("pontoon")
        .with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", settings.node.to_owned()),
            KeyValue::new("cloud.region", settings.region.to_owned()),
        ])
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(
            variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name)),
        )
        .build()
}

/// Starts tracing for the rest of the process, if the settings or the environment name a collector. It needs a runtime, and
/// connects when the first spans are sent.
///
/// # Errors
///
/// If the collector in `settings` can't be used; the text says why. A bad one in the environment is only logged.
pub fn start(settings: &Settings<'_>) -> Result<(), String> {
    if variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Ok(());
    }
    let exporter = match settings.collector {
        Some(collector) => exporter(collector)?,
        None => match collector_from_environment().as_deref().map(exporter) {
            None => return Ok(()),
            Some(Ok(exporter)) => exporter,
            Some(Err(why)) => {
                tracing::warn!(
                    why,
                    "OTEL_EXPORTER_OTLP_ENDPOINT is invalid: tracing is disabled"
                );
                return Ok(());
            }
        },
    };
    // Without a sampler, the library follows OTEL_TRACES_SAMPLER.
    let mut provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource(settings));
    if let Some(share) = settings.share {
        provider = provider.with_sampler(Sampler::ParentBased(Box::new(
            Sampler::TraceIdRatioBased(share),
        )));
    }
    let provider = provider.build();
    let tracer = provider.tracer("pontoon");
    // A second start changes nothing.
    let _started = TRACING.set(Tracing { provider, tracer });
    Ok(())
}

/// Sends the last spans.
pub async fn stop() {
    if let Some(tracing) = TRACING.get() {
        let last = || tracing.provider.shutdown_with_timeout(LAST_WITHIN);
        // A failure only loses spans, and the process is exiting anyway.
        let _sent = crate::tasks::blocking(last).await;
    }
}

/// Starts the root span of a new trace.
pub fn root(name: &'static str) -> Span {
    begin(SpanBuilder::from_name(name), &Context::new())
}

/// Begins the span of a request, in its caller's trace if it names one.
pub fn request(name: &'static str, headers: &HeaderMap) -> Span {
    if TRACING.get().is_none() {
        return Span(None);
    }
    let caller = match Trace::read(headers) {
        None => Context::new(),
        Some(_) => {
            TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers))
        }
    };
    let builder = SpanBuilder::from_name(name).with_kind(SpanKind::Server);
    begin(builder, &caller)
}

fn begin(builder: SpanBuilder, parent: &Context) -> Span {
    let Some(tracing) = TRACING.get() else {
        return Span(None);
    };
    let span = tracing.tracer.build_with_context(builder, parent);
    Span(span.is_recording().then(|| Box::new(span)))
}

/// A span that ends when it is dropped. It costs nothing if it is not traced.
#[derive(Debug, Default)]
pub struct Span(Option<Box<opentelemetry_sdk::trace::Span>>);

impl Span {
    /// Whether the span is being recorded.
    pub fn is_recorded(&self) -> bool {
        self.0.is_some()
    }

    /// Sets an attribute.
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        if let Some(span) = &mut self.0 {
            span.set_attribute(KeyValue::new(key, value));
        }
    }

    /// Sets an attribute to the text of `value`, if there is one.
    pub fn show(&mut self, key: &'static str, value: Option<impl Display>) {
        if let (Some(span), Some(value)) = (&mut self.0, value) {
            span.set_attribute(KeyValue::new(key, value.to_string()));
        }
    }

    /// Marks it as failed.
    pub fn fail(&mut self, why: impl Into<Cow<'static, str>>) {
        if let Some(span) = &mut self.0 {
            span.set_status(Status::error(why));
        }
    }

    /// Starts a child span with the same start time as this one.
    pub fn first_part(&self, name: &'static str) -> Span {
        let began = self.0.as_ref().and_then(|span| span.exported_data());
        let Some(began) = began.map(|data| data.start_time) else {
            return Span(None);
        };
        let part = SpanBuilder::from_name(name).with_start_time(began);
        begin(part, &self.context())
    }

    fn context(&self) -> Context {
        match &self.0 {
            None => Context::new(),
            Some(span) => Context::new().with_remote_span_context(span.span_context().clone()),
        }
    }

    /// Injects this span's context into a request's headers, as the parent of the receiver's spans.
    pub fn lead(&self, headers: &mut HeaderMap) {
        if self.is_recorded() {
            let mut headers = HeadersMut(headers);
            TraceContextPropagator::new().inject_context(&self.context(), &mut headers);
        }
    }
}

/// The headers of a request that a trace is read from.
struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

/// The headers of a request that a trace is written to.
struct HeadersMut<'a>(&'a mut HeaderMap);

impl Injector for HeadersMut<'_> {
    fn set(&mut self, key: &str, value: String) {
        let name = HeaderName::from_bytes(key.as_bytes());
        if let (Ok(name), Ok(value)) = (name, HeaderValue::try_from(value)) {
            if value.is_empty() {
                drop(self.0.remove(name))
            } else {
                drop(self.0.insert(name, value))
            }
        }
    }
}
