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
const PATIENCE: Duration = Duration::from_secs(30);

/// A fake trace collector that records the spans it receives.
pub struct Collector {
    /// The collector's base URL, in the form that `OTEL_EXPORTER_OTLP_ENDPOINT` takes.
    pub address: String,
    /// The `service.name` of each process that has exported spans.
    pub services: BTreeSet<String>,
    pub spans: Vec<Span>,
    /// The raw bodies of the received requests.
    pub octets: Vec<Bytes>,
    requests: mpsc::Receiver<Bytes>,
}

impl Collector {
    /// Starts a collector on a free port.
    pub fn start() -> Self {
        Self::at(TcpListener::bind("127.0.0.1:0").expect("a port"))
    }

    /// Starts a collector on `listener`.
    pub fn at(listener: TcpListener) -> Self {
        let (sender, requests) = mpsc::channel();
        let address = format!("http://{}", listener.local_addr().expect("bound"));
        listener
            .set_nonblocking(true)
            .expect("non-blocking mode is set");
        let take = move |body: Bytes| async move { drop(sender.send(body)) };
        std::thread::spawn(move || {
            let executor = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("an event loop");
            executor.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).expect("a listener");
                let router = Router::new().route("/v1/traces", post(take));
                axum::serve(listener, router).await.expect("served");
            });
        });
        Self {
            address,
            services: BTreeSet::new(),
            spans: Vec::new(),
            octets: Vec::new(),
            requests,
        }
    }

    /// Waits for a span with the given name and `getvpn.result` attribute.
    pub fn span(&mut self, name: &str, result: &str) -> Span {
        loop {
            let wanted =
                |span: &&Span| span.name == name && stated(span, "getvpn.result") == result;
            if let Some(span) = self.spans.iter().find(wanted) {
                return span.clone();
            }
            let octets = self.requests.recv_timeout(PATIENCE).expect("a request");
            self.octets.push(octets.clone());
            let request = ExportTraceServiceRequest::decode(octets).expect("a valid OTLP request");
            for of_service in request.resource_spans {
                let resource = of_service.resource.expect("the request has a resource");
                self.services
                    .insert(text(&resource.attributes, "service.name"));
                let scopes = of_service.scope_spans.into_iter();
                self.spans.extend(scopes.flat_map(|scope| scope.spans));
            }
        }
    }

    /// Returns the children of a span, sorted by start time. Asserts that they lie within the
    /// parent's time range.
    pub fn parts(&self, whole: &Span) -> Vec<&Span> {
        let of_whole =
            |span: &&Span| span.trace_id == whole.trace_id && span.parent_span_id == whole.span_id;
        let mut parts: Vec<&Span> = self.spans.iter().filter(of_whole).collect();
        parts.sort_by_key(|part| part.start_time_unix_nano);
        for part in &parts {
            assert!(part.start_time_unix_nano >= whole.start_time_unix_nano);
            assert!(part.end_time_unix_nano <= whole.end_time_unix_nano);
        }
        parts
    }
}

/// Returns the value of a span's `attribute` as a string, or an empty string if it is unset.
pub fn stated(span: &Span, attribute: &str) -> String {
    text(&span.attributes, attribute)
}

/// Returns a span's error message, or an empty string if it did not fail.
pub fn failure(span: &Span) -> &str {
    span.status.as_ref().map_or("", |status| &status.message)
}

fn text(attributes: &[KeyValue], key: &str) -> String {
    let stated = attributes.iter().find(|it| it.key == key);
    match stated.and_then(|it| it.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        _ => String::new(),
    }
}
