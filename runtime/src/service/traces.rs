//! Traces, for who asks for them: pieces of work as OpenTelemetry spans, sent by OTLP over HTTP.
//!
//! Programs measure their work for the metrics anyway, so a span is made when the work is over: nothing is kept for
//! work that never ends, such as registrations that somebody only opens. There is no thread before the first span: it
//! starts with the privileges that are left by then, and a program that answers one question and ends has none.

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
use collector::Collector;

/// How long the last spans may take to reach the collector when the process ends.
const ENDING: Duration = Duration::from_secs(1);

/// The traces of this process; nothing while nobody asked for them.
static PROCESS: OnceLock<Traces> = OnceLock::new();

/// Records work of this process that began at `begun` and is over now. `describe` says more about it; without traces it
/// is not even called.
pub fn record(name: &'static str, begun: Instant, describe: impl FnOnce(&Span<'_>)) {
    if let Some(traces) = PROCESS.get() {
        traces.record(name, begun, describe);
    }
}

/// Sends what is left, within a second. Call last thing in `main`.
pub fn finish() {
    if let Some(traces) = PROCESS.get() {
        traces.finish();
    }
}

/// From now on [`record`] makes spans of `program` for the collector at `endpoint`, or at the one that the environment has
/// for traces alone. An error says why there are none, and what to name instead.
pub(crate) fn begin(program: &'static str, endpoint: Option<&str>) -> Result<(), String> {
    // The variable for traces alone names the whole address (OpenTelemetry, "Endpoint URLs for OTLP/HTTP").
    let whole = std::env::var(opentelemetry_otlp::OTEL_EXPORTER_OTLP_TRACES_ENDPOINT).ok();
    let address = whole
        .filter(|address| !address.is_empty())
        .or_else(|| endpoint.map(|base| format!("{}/v1/traces", base.trim_end_matches('/'))));
    if let Some(address) = address {
        // Only the first call of a process counts, as for its log.
        let _ = PROCESS.set(Traces::new(program, &address)?);
    }
    Ok(())
}

/// A piece of work that is over, and is being described.
///
/// Say what the log says, in the same words: names, addresses, counts and reasons. Never a key.
pub struct Span<'a> {
    tracer: &'a SdkTracer,
    context: Context,
    now: (Instant, SystemTime),
}

impl<'a> Span<'a> {
    fn new(
        tracer: &'a SdkTracer,
        name: &'static str,
        begun: Instant,
        now: (Instant, SystemTime),
        parent: &Context,
    ) -> Self {
        let span = tracer
            .span_builder(name)
            .with_start_time(time_of(begun, now))
            .start_with_context(tracer, parent);
        Self {
            tracer,
            context: parent.with_span(span),
            now,
        }
    }

    /// States one thing about the work.
    pub fn set(&self, attribute: &'static str, value: impl Into<Value>) {
        let span = self.context.span();
        span.set_attribute(KeyValue::new(attribute, value));
    }

    /// States that the work failed, and why.
    pub fn fail(&self, cause: impl Into<Cow<'static, str>>) {
        self.context.span().set_status(Status::error(cause));
    }

    /// Records a part of the work as a span of its own.
    pub fn part(&self, name: &'static str, from: Instant, to: Instant) {
        let part = Span::new(self.tracer, name, from, self.now, &self.context);
        part.end(to);
    }

    fn end(&self, at: Instant) {
        self.context
            .span()
            .end_with_timestamp(time_of(at, self.now));
    }
}

/// The wall-clock time of an instant in the past.
fn time_of(instant: Instant, (now, time): (Instant, SystemTime)) -> SystemTime {
    let ago = now.saturating_duration_since(instant);
    time.checked_sub(ago).unwrap_or(UNIX_EPOCH)
}

/// Where the spans of a program go.
struct Traces {
    sender: LazyLock<Sender, Box<dyn FnOnce() -> Sender + Send>>,
}

/// What runs from the first span on. Its queue is bounded: spans that do not fit are dropped.
struct Sender {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

impl Traces {
    /// Prepares spans of `program` for the collector at `address`; asks nobody yet.
    fn new(program: &'static str, address: &str) -> Result<Self, String> {
        let uri = address.parse::<Uri>().ok();
        if !matches!(
            uri.as_ref().and_then(Uri::scheme_str),
            Some("http" | "https")
        ) {
            // The address is not repeated: it may have a password in it.
            let advice = "the collector's address is no URL; name one such as `http://collector.example:4318`";
            return Err(advice.to_owned());
        }
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(Collector::default())
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(address)
            .build()
            .map_err(|error| error.to_string())?;
        let start = move || {
            let provider = SdkTracerProvider::builder()
                .with_resource(resource(program))
                .with_batch_exporter(exporter)
                .build();
            Sender {
                tracer: provider.tracer("getvpn"),
                provider,
            }
        };
        Ok(Self {
            sender: LazyLock::new(Box::new(start)),
        })
    }

    fn record(&self, name: &'static str, begun: Instant, describe: impl FnOnce(&Span<'_>)) {
        let now = (clock::now(), UNIX_EPOCH + clock::since_epoch());
        let span = Span::new(&self.sender.tracer, name, begun, now, &Context::new());
        describe(&span);
        span.end(now.0);
    }

    fn finish(&self) {
        if let Some(sender) = LazyLock::get(&self.sender) {
            // What the collector did not take in time is lost; it was said when it did not answer.
            let _ = sender.provider.shutdown_with_timeout(ENDING);
        }
    }
}

/// Who sends: what the environment says, else the program's name and version.
fn resource(program: &'static str) -> Resource {
    let resource = Resource::builder_empty()
        .with_service_name(format!("getvpn-{program}"))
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
