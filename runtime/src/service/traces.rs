//! Optional OpenTelemetry tracing, exported with OTLP over HTTP.
//!
//! Callers record a span after the operation has finished, and pass its start time. An abandoned
//! operation therefore cannot leak a span.
//!
//! The exporter thread starts with the first span, so that it does not inherit privileges that the
//! process drops after startup. One-shot commands never start the thread.

mod collector;

use std::borrow::Cow;
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use axum::http::Uri;
use opentelemetry::trace::{Status, TraceContextExt, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

use crate::clock;
use collector::CollectorClient;

/// Timeout for flushing the remaining spans at process exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The process-wide tracing state; unset if tracing is disabled.
static GLOBAL_TRACE_EXPORTER: OnceLock<LazyTraceExporter> = OnceLock::new();

/// Records a trace span from `started` until now. The `describe` callback adds the span's
/// attributes. Does nothing if tracing is disabled.
pub fn record_span(name: &'static str, started: Instant, describe: impl FnOnce(&Span<'_>)) {
    if let Some(traces) = GLOBAL_TRACE_EXPORTER.get() {
        traces.record(name, started, describe);
    }
}

/// Flushes the remaining spans, waiting at most one second. Call this at the end of `main`.
pub fn flush_and_shut_down() {
    if let Some(traces) = GLOBAL_TRACE_EXPORTER.get() {
        traces.flush_and_shut_down();
    }
}

/// Initializes trace export for [`record_span`]. `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` takes
/// precedence over `endpoint`.
///
/// On failure, tracing stays disabled. The error message gives the cause and a remedy.
pub(crate) fn init(binary_name: &'static str, endpoint: Option<&str>) -> Result<(), String> {
    // `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` is a complete URL. `endpoint` is a base URL, so append
    // `/v1/traces` to it. See "Endpoint URLs for OTLP/HTTP" in the OpenTelemetry specification.
    let traces_url = std::env::var(opentelemetry_otlp::OTEL_EXPORTER_OTLP_TRACES_ENDPOINT).ok();
    let address = traces_url
        .filter(|address| !address.is_empty())
        .or_else(|| endpoint.map(|base| format!("{}/v1/traces", base.trim_end_matches('/'))));
    if let Some(address) = address {
        // Ignore the error if tracing is already initialized. As with logging, the first call wins.
        let _ = GLOBAL_TRACE_EXPORTER.set(LazyTraceExporter::new(binary_name, &address)?);
    }
    Ok(())
}

/// The trace span of a finished operation.
///
/// Record only data that is safe to log: names, addresses, counts and reasons. Never record key
/// material.
pub struct Span<'a> {
    tracer: &'a SdkTracer,
    context: Context,
    now: (Instant, SystemTime),
}

impl<'a> Span<'a> {
    fn new(
        tracer: &'a SdkTracer,
        name: &'static str,
        started: Instant,
        now: (Instant, SystemTime),
        parent: &Context,
    ) -> Self {
        let span = tracer
            .span_builder(name)
            .with_start_time(to_system_time(started, now))
            .start_with_context(tracer, parent);
        Self { tracer, context: parent.with_span(span), now }
    }

    /// Sets an attribute on the span.
    pub fn set_attribute(&self, attribute: &'static str, value: impl Into<Value>) {
        let span = self.context.span();
        span.set_attribute(KeyValue::new(attribute, value));
    }

    /// Marks the span as failed with the given cause.
    pub fn set_error(&self, cause: impl Into<Cow<'static, str>>) {
        self.context.span().set_status(Status::error(cause));
    }

    /// Records a child span for one phase of the operation.
    pub fn record_child_span(&self, name: &'static str, from: Instant, to: Instant) {
        let child = Span::new(self.tracer, name, from, self.now, &self.context);
        child.end(to);
    }

    fn end(&self, at: Instant) {
        self.context.span().end_with_timestamp(to_system_time(at, self.now));
    }
}

/// Converts a past monotonic instant to wall-clock time.
fn to_system_time(instant: Instant, (now, time): (Instant, SystemTime)) -> SystemTime {
    let ago = now.saturating_duration_since(instant);
    time.checked_sub(ago).unwrap_or(UNIX_EPOCH)
}

/// The lazily started span exporter of a process.
struct LazyTraceExporter {
    pipeline: LazyLock<ExportPipeline, Box<dyn FnOnce() -> ExportPipeline + Send>>,
}

/// The OpenTelemetry tracer and batch exporter. They start when the first span is recorded. A full
/// export queue drops spans.
struct ExportPipeline {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

impl LazyTraceExporter {
    /// Configures span export to the collector at `address`, without connecting yet.
    fn new(binary_name: &'static str, address: &str) -> Result<Self, String> {
        let uri = address.parse::<Uri>().ok();
        if !matches!(uri.as_ref().and_then(Uri::scheme_str), Some("http" | "https")) {
            // Omit the collector URL from the error, because the URL may contain a password.
            let advice = "the trace collector address is not an HTTP(S) URL; use a URL such as `http://collector.example:4318`";
            return Err(advice.to_owned());
        }
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(CollectorClient::default())
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(address)
            .build()
            .map_err(|error| error.to_string())?;
        let start = move || {
            let provider = SdkTracerProvider::builder()
                .with_resource(build_otel_resource(binary_name))
                .with_batch_exporter(exporter)
                .build();
            ExportPipeline { tracer: provider.tracer("getvpn"), provider }
        };
        Ok(Self { pipeline: LazyLock::new(Box::new(start)) })
    }

    fn record(&self, name: &'static str, started: Instant, describe: impl FnOnce(&Span<'_>)) {
        let now = (clock::now(), UNIX_EPOCH + clock::since_epoch());
        let span = Span::new(&self.pipeline.tracer, name, started, now, &Context::new());
        describe(&span);
        span.end(now.0);
    }

    fn flush_and_shut_down(&self) {
        if let Some(pipeline) = LazyLock::get(&self.pipeline) {
            // Flush pending spans, and drop any that remain after the timeout. Ignore errors,
            // because `CollectorClient` already logs export failures.
            let _ = pipeline.provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Builds the OpenTelemetry `Resource` with the service name and version. `OTEL_*` environment
/// variables can override these values.
fn build_otel_resource(binary_name: &'static str) -> Resource {
    let resource = Resource::builder_empty()
        .with_service_name(format!("getvpn-{binary_name}"))
        .with_attribute(KeyValue::new("service.version", crate::version::number()))
        .with_detector(Box::new(EnvResourceDetector::new()));
    match std::env::var("OTEL_SERVICE_NAME") {
        Ok(name) if !name.is_empty() => resource.with_service_name(name),
        _ => resource,
    }
    .build()
}

#[cfg(test)]
mod tests;
