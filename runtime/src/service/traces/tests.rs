use std::io::ErrorKind;
use std::net::TcpListener;

use support::{failure, stated};
use test_support::collector as support;
use test_support::collector::Span as Received;

use super::*;

fn length(span: &Received) -> Duration {
    Duration::from_nanos(span.end_time_unix_nano - span.start_time_unix_nano)
}

/// Returns a listener that accepts connections but never responds, and its URL.
fn silent() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = format!("http://{}/v1/traces", listener.local_addr().expect("bound"));
    (listener, address)
}

#[test]
fn a_collector_gets_work_with_its_parts_its_times_and_its_failure() {
    let mut collector = support::Collector::start();
    let address = format!("{}/v1/traces", collector.address);
    let traces = Traces::new("keyserver", &address).expect("an address");
    let second = Duration::from_secs(1);
    let begun = clock::now()
        .checked_sub(3 * second)
        .expect("uptime exceeds three seconds");
    traces.record("registration", begun, |span| {
        span.set("getvpn.result", "refused");
        span.part("commit", begun + second, begun + 2 * second);
        span.fail("timed_out");
    });
    traces.finish();
    let whole = collector.span("registration", "refused");
    assert!(length(&whole) >= 3 * second, "{:?}", length(&whole));
    assert_eq!(failure(&whole), "timed_out");
    assert_eq!(stated(&whole, "getvpn.result"), "refused");
    let parts = collector.parts(&whole);
    assert_eq!(parts.len(), 1);
    assert_eq!(parts[0].name, "commit");
    assert_eq!(length(parts[0]), second);
    assert!(collector.services.contains("getvpn-keyserver"));
}

/// Measures the time to record many spans and shut down while the collector never responds.
fn work_and_end() -> Duration {
    let (listener, address) = silent();
    let traces = Traces::new("keyserver", &address).expect("an address");
    let begun = clock::now();
    // Record more spans than the export queue holds.
    for _ in 0..10_000 {
        traces.record("registration", begun, |_| {});
    }
    traces.finish();
    let took = clock::now().duration_since(begun);
    listener.accept().expect("the exporter connected");
    took
}

#[test]
fn a_collector_that_never_answers_delays_neither_work_nor_end() {
    // A busy machine can slow down one attempt, but blocking on the collector would slow down all
    // five.
    let slow: Vec<Duration> = std::iter::repeat_with(work_and_end)
        .take(5)
        .take_while(|took| *took >= Duration::from_secs(3))
        .collect();
    assert!(slow.len() < 5, "{slow:?}");
}

#[test]
fn without_work_nobody_is_asked() {
    let (listener, address) = silent();
    let traces = Traces::new("gm-sidecar", &address).expect("an address");
    assert!(LazyLock::get(&traces.sender).is_none(), "no thread");
    traces.finish();
    listener
        .set_nonblocking(true)
        .expect("non-blocking mode is set");
    let asked = listener.accept().expect_err("no connection is made");
    assert_eq!(asked.kind(), ErrorKind::WouldBlock);
}

#[test]
fn an_address_that_is_no_url_is_refused_with_a_remedy_and_not_repeated() {
    for address in ["collector:4317/v1/traces", "name:password@collector", ""] {
        let error = Traces::new("operator", address).err().expect("no URL");
        assert!(error.contains("use a URL such as `http://"), "{error}");
        assert!(!error.contains("password"), "{error}");
    }
}
