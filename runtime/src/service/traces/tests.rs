use std::io::ErrorKind;
use std::net::TcpListener;

use support::{span_attribute, span_error};
use test_support::collector as support;
use test_support::collector::Span as Received;

use super::*;

fn span_duration(span: &Received) -> Duration {
    Duration::from_nanos(span.end_time_unix_nano - span.start_time_unix_nano)
}

/// Returns a listener that accepts connections but never responds, and its URL.
fn unresponsive_collector() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = format!("http://{}/v1/traces", listener.local_addr().expect("bound"));
    (listener, address)
}

#[test]
fn exports_span_with_children_timing_and_status() {
    let mut collector = support::Collector::start();
    let address = format!("{}/v1/traces", collector.address);
    let traces = LazyTraceExporter::new("keyserver", &address).expect("an address");
    let second = Duration::from_secs(1);
    let started = clock::now().checked_sub(3 * second).expect("uptime exceeds three seconds");
    traces.record("registration", started, |span| {
        span.set_attribute("getvpn.result", "refused");
        span.record_child_span("commit", started + second, started + 2 * second);
        span.set_error("timed_out");
    });
    traces.flush_and_shut_down();
    let parent = collector.wait_for_span("registration", "refused");
    assert!(span_duration(&parent) >= 3 * second, "{:?}", span_duration(&parent));
    assert_eq!(span_error(&parent), "timed_out");
    assert_eq!(span_attribute(&parent, "getvpn.result"), "refused");
    let children = collector.child_spans(&parent);
    assert_eq!(children.len(), 1);
    assert_eq!(children[0].name, "commit");
    assert_eq!(span_duration(children[0]), second);
    assert!(collector.services.contains("getvpn-keyserver"));
}

#[test]
fn unresponsive_collector_blocks_neither_recording_nor_exit() {
    // The export queue holds four batches, and a fifth is in flight.
    const PENDING_BATCHES: usize = 5;
    let (listener, address) = unresponsive_collector();
    let traces = LazyTraceExporter::new("keyserver", &address).expect("an address");
    // Record more spans than the export queue holds.
    for _ in 0..10_000 {
        traces.record("registration", clock::now(), |_| {});
    }
    traces.flush_and_shut_down();
    // Each batch has its own connection. Had either call waited for the collector, every batch
    // would have been attempted. Keep the connections open, so that no further attempt starts.
    let mut attempts = vec![listener.accept().expect("the exporter connected")];
    listener.set_nonblocking(true).expect("non-blocking mode is set");
    attempts.extend(std::iter::from_fn(|| listener.accept().ok()));
    assert!(attempts.len() < PENDING_BATCHES, "{attempts:?}");
}

#[test]
fn no_thread_or_connection_without_spans() {
    let (listener, address) = unresponsive_collector();
    let traces = LazyTraceExporter::new("gm-sidecar", &address).expect("an address");
    assert!(LazyLock::get(&traces.pipeline).is_none(), "no thread");
    traces.flush_and_shut_down();
    listener.set_nonblocking(true).expect("non-blocking mode is set");
    let error = listener.accept().expect_err("no connection is made");
    assert_eq!(error.kind(), ErrorKind::WouldBlock);
}

#[test]
fn rejects_invalid_url_without_leaking_it() {
    for address in ["collector:4317/v1/traces", "name:password@collector", ""] {
        let error = LazyTraceExporter::new("operator", address).err().expect("no URL");
        assert!(error.contains("use a URL such as `http://"), "{error}");
        assert!(!error.contains("password"), "{error}");
    }
}
