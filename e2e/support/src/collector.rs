//! A fake OTLP trace collector on loopback, shared by the tests of this crate and of the binaries.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::mpsc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
pub use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message;

/// Maximum time to wait for the next export request.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// A fake trace collector that records the spans it receives.
pub struct Collector {
    /// The collector's base URL, in the form that `OTEL_EXPORTER_OTLP_ENDPOINT` takes.
    pub address: String,
    /// The `service.name` of each process that has exported spans.
    pub services: BTreeSet<String>,
    pub spans: Vec<Span>,
    /// The raw bodies of the received requests.
    pub raw_requests: Vec<Bytes>,
    requests: mpsc::Receiver<Bytes>,
}

impl Collector {
    /// Starts a collector on a free port.
    pub fn start() -> Self {
        Self::with_listener(TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    /// Starts a collector on `listener`.
    pub fn with_listener(listener: TcpListener) -> Self {
        let (sender, requests) = mpsc::channel();
        let address = format!("http://{}", listener.local_addr().expect("bound"));
        listener.set_nonblocking(true).expect("non-blocking mode is set");
        let handler = move |body: Bytes| async move { drop(sender.send(body)) };
        std::thread::spawn(move || {
            let executor = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("an event loop");
            executor.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
                let router = Router::new().route("/v1/traces", post(handler));
                axum::serve(listener, router).await.expect("served");
            });
        });
        Self {
            address,
            services: BTreeSet::new(),
            spans: Vec::new(),
            raw_requests: Vec::new(),
            requests,
        }
    }

    /// Waits for a span with the given name and `getvpn.result` attribute.
    pub fn wait_for_span(&mut self, name: &str, result: &str) -> Span {
        loop {
            let is_match =
                |span: &&Span| span.name == name && span_attribute(span, "getvpn.result") == result;
            if let Some(span) = self.spans.iter().find(is_match) {
                return span.clone();
            }
            let bytes = self.requests.recv_timeout(EXPORT_TIMEOUT).expect("a request");
            self.raw_requests.push(bytes.clone());
            let request = ExportTraceServiceRequest::decode(bytes).expect("a valid OTLP request");
            for service_spans in request.resource_spans {
                let resource = service_spans.resource.expect("the request has a resource");
                self.services.insert(attribute_value(&resource.attributes, "service.name"));
                let scopes = service_spans.scope_spans.into_iter();
                self.spans.extend(scopes.flat_map(|scope| scope.spans));
            }
        }
    }

    /// Returns the children of a span, sorted by start time. Asserts that they lie within the
    /// parent's time range.
    pub fn child_spans(&self, parent: &Span) -> Vec<&Span> {
        let is_child = |span: &&Span| {
            span.trace_id == parent.trace_id && span.parent_span_id == parent.span_id
        };
        let mut children: Vec<&Span> = self.spans.iter().filter(is_child).collect();
        children.sort_by_key(|child| child.start_time_unix_nano);
        for child in &children {
            assert!(child.start_time_unix_nano >= parent.start_time_unix_nano);
            assert!(child.end_time_unix_nano <= parent.end_time_unix_nano);
        }
        children
    }
}

/// Returns the value of a span's `attribute` as a string, or an empty string if it is unset.
pub fn span_attribute(span: &Span, attribute: &str) -> String {
    attribute_value(&span.attributes, attribute)
}

/// Returns a span's error message, or an empty string if it did not fail.
pub fn span_error(span: &Span) -> &str {
    span.status.as_ref().map_or("", |status| &status.message)
}

fn attribute_value(attributes: &[KeyValue], key: &str) -> String {
    let found = attributes.iter().find(|it| it.key == key);
    match found.and_then(|it| it.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        _ => String::new(),
    }
}
