//! Aggregates the unencrypted flows that the pods of a GroupMember report.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::feed::TrafficReport;
use crds::v1alpha1::{ExposedFlow, ExposureStatus, MAX_EXPOSED_FLOWS};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::workload::Identity;

/// Minimum interval between status updates if nothing but the timestamps has changed.
pub(crate) const TIMESTAMP_REFRESH_INTERVAL_SECONDS: i64 = 50;

/// Builds the status that lists a GroupMember's unencrypted flows. `pods` yields each pod with its
/// latest flow report and that report's age. Returns `None` if no pod has reported.
pub fn build_status<'a>(
    pods: impl IntoIterator<Item = (&'a Identity, Option<(&'a TrafficReport, Duration)>)>,
    previous: Option<&ExposureStatus>,
    now: &Time,
) -> Option<ExposureStatus> {
    let mut last_seen = BTreeMap::new();
    let mut observed_since = BTreeMap::new();
    let mut overflow_time = None;
    let mut omitted = 0_usize;
    let mut unobserved_pods = 0;
    for (pod, report) in pods {
        let Some((report, age)) = report else {
            unobserved_pods += 1;
            continue;
        };
        let ago = |seconds: u32| now.0 - Duration::from_secs(age.as_secs() + u64::from(seconds));
        let name = pod.owner.as_str();
        let since = observed_since.entry(name).or_insert(now.0);
        *since = ago(report.observed_seconds).min(*since);
        for (flow, idle) in &report.flows {
            let seen = last_seen.entry((*flow, name)).or_insert(ago(*idle));
            *seen = ago(*idle).max(*seen);
        }
        overflow_time = overflow_time.max(report.seconds_since_overflow.map(ago));
        omitted = omitted.saturating_add(report.omitted_flows as usize);
    }
    let omitted = omitted.saturating_add(last_seen.len().saturating_sub(MAX_EXPOSED_FLOWS));
    let flows =
        last_seen.into_iter().take(MAX_EXPOSED_FLOWS).map(|((flow, workload), seen)| ExposedFlow {
            workload: workload.chars().take(253).collect(),
            peer: flow.peer.to_string(),
            direction: flow.direction,
            protocol_number: flow.protocol.into(),
            port: flow.port.into(),
            reason: flow.reason,
            last_seen_time: Time(seen),
        });
    let status = ExposureStatus {
        since_time: Time(observed_since.into_values().max()?),
        update_time: now.clone(),
        overflow_time: overflow_time.map(Time),
        omitted_flows: i32::try_from(omitted).unwrap_or(i32::MAX),
        unobserved_pods,
        flows: flows.collect(),
    };
    let recent = previous.filter(|it| {
        now.0.as_second() - it.update_time.0.as_second() < TIMESTAMP_REFRESH_INTERVAL_SECONDS
    });
    Some(
        recent
            .filter(|it| strip_timestamps(it) == strip_timestamps(&status))
            .cloned()
            .unwrap_or(status),
    )
}

fn strip_timestamps(status: &ExposureStatus) -> impl PartialEq + use<> {
    let flows = status
        .flows
        .iter()
        .map(|it| ExposedFlow { last_seen_time: Time(Default::default()), ..it.clone() });
    (
        flows.collect::<Vec<_>>(),
        status.overflow_time.is_some(),
        status.omitted_flows > 0,
        status.unobserved_pods,
    )
}
