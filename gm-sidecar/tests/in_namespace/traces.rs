//! Tests the OpenTelemetry traces that a member process exports.

use std::collections::BTreeSet;

use super::{CONFIG, set_up_with_config};
use test_support::collector::{Collector, span_attribute};

#[test]
#[ignore = "needs root"]
fn traces_registration_and_exporter_thread_has_no_extra_capabilities() {
    // There is no route to this key server, so the registration attempt fails immediately.
    let config = CONFIG.replace("10.99.0.1:848", "10.98.0.1:848");
    let (namespace, member) = set_up_with_config("gvt-traces", &config);
    let mut collector = Collector::with_listener(namespace.listen_on_loopback());
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.address.as_str()),
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
    ];
    let process = member.start_with_env(&namespace, &variables);
    let failed = collector.wait_for_span("registration", "failed");
    assert_eq!(span_attribute(&failed, "getvpn.group_id"), "7");
    assert_eq!(span_attribute(&failed, "getvpn.key_server"), "10.98.0.1:848");
    assert!(collector.services.contains("getvpn-gm-sidecar"));

    let mut names = BTreeSet::new();
    let mut capabilities = BTreeSet::new();
    for thread in
        std::fs::read_dir(format!("/proc/{}/task", process.id())).expect("process is running")
    {
        let status = std::fs::read_to_string(thread.expect("a thread").path().join("status"));
        // Ignore read errors, because a thread may have exited since it was listed.
        for line in status.unwrap_or_default().lines() {
            if let Some(name) = line.strip_prefix("Name:\t") {
                names.insert(name.to_owned());
            } else if line.starts_with("CapEff:") {
                capabilities.insert(line.to_owned());
            }
        }
    }
    let sends = |name: &String| name.starts_with("OpenTelemetry");
    assert!(names.iter().any(sends), "{names:?}");
    assert_eq!(capabilities.len(), 1, "{capabilities:?}");
}
