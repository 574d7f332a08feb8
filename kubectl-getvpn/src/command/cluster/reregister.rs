//! The `reregister` command, for one pod or for all pods of a group with limited concurrency.

use std::process::ExitCode;
use std::time::Duration;

use crds::v1alpha1::GroupMember;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::objects::labels;
use operator_core::resources::group_sharing::references_local_group;
use serde_json::Value;

use super::ClusterSession;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::{member, object_reference, resources};
use crate::command::CommandError;

/// Maximum number of concurrent re-registrations, so that key servers keep capacity for other
/// members.
const MAX_CONCURRENT_REGISTRATIONS: usize = 8;
/// Maximum time to wait for one member to re-register.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between polls of a member's state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl ClusterSession {
    pub(super) async fn reregister_pod(
        &self,
        pod: &str,
        fresh: bool,
        dry_run: bool,
    ) -> Result<ExitCode, CommandError> {
        let (connection, pod) = &object_reference::resolve_pod(&self.connection, pod).await?;
        if dry_run {
            // Query the sidecar even in a dry run, so that an unreachable sidecar is reported.
            member::fetch_status_report(connection, pod).await?;
            try_println!("{pod} would register again with all its groups. Nothing was changed.");
        } else {
            member::reregister(connection, pod, fresh).await?;
            try_println!("{pod} registers again with all its groups");
        }
        Ok(ExitCode::SUCCESS)
    }

    pub(super) async fn reregister_group(
        &self,
        group: &str,
        dry_run: bool,
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let object = resources::get_group(connection, group).await?;
        let group_id = object.spec.group_id;
        let pods = resources::list_member_pods(connection, &object).await?;
        let members = connection.with_current_namespace().list(None, "list GroupMembers").await?;
        let gateways = gateway_names(&members, &pods, group);
        if !gateways.is_empty() {
            runtime::print_error!(
                "note: this command cannot re-register gateways and VMs: {}. On each of them, run `gm-sidecar reregister --config /etc/getvpn/gm.yaml`",
                gateways.join(", ")
            );
        }
        // Skip sidecars that are not running, because they register on startup anyway.
        let mut names: Vec<String> = pods
            .iter()
            .filter(|(pod, _)| member::has_running_member(pod))
            .map(|(pod, _)| member::namespace_relative_name(connection, pod))
            .collect();
        names.sort();
        if names.is_empty() {
            return Err(CommandError::usage_error(format!(
                "group {group} has no running member pods in namespace {}",
                connection.namespace
            )));
        }
        if dry_run {
            for pod in &names {
                try_println!("{pod} would register again");
            }
            try_println!(
                "{} pods of {group}, {MAX_CONCURRENT_REGISTRATIONS} at a time. Nothing was changed.",
                names.len()
            );
            return Ok(ExitCode::SUCCESS);
        }
        let failed = reregister_pods_concurrently(
            &names,
            |pod| reregister_and_wait(connection, pod, group_id),
            |line| {
                try_println!("{line}");
                Ok(())
            },
        )
        .await?;
        if failed == 0 {
            return Ok(ExitCode::SUCCESS);
        }
        runtime::print_error!("error: {failed} of {} pods did not register again", names.len());
        Ok(ExitCode::FAILURE)
    }
}

/// Re-registers the pods with at most [`MAX_CONCURRENT_REGISTRATIONS`] in flight. Calls `report`
/// after each success. Returns the number of failures.
async fn reregister_pods_concurrently<'a, F>(
    pods: &'a [String],
    register: impl Fn(&'a str) -> F,
    mut report: impl FnMut(String) -> Result<(), CommandError>,
) -> Result<usize, CommandError>
where
    F: Future<Output = Result<(), ClusterError>>,
{
    let pending = pods.iter().map(|pod| {
        let registration = register(pod.as_str());
        async move { (pod, registration.await) }
    });
    let mut results = futures::stream::iter(pending).buffer_unordered(MAX_CONCURRENT_REGISTRATIONS);
    let mut done = 0_usize;
    let mut failed = 0_usize;
    while let Some((pod, result)) = results.next().await {
        match result {
            Ok(()) => {
                done += 1;
                report(format!("{pod} registered again ({done} of {})", pods.len()))?;
            }
            Err(error) => {
                failed += 1;
                runtime::print_error!("error: {error}");
            }
        }
    }
    Ok(failed)
}

/// Triggers re-registration of a member, and waits until it has registered with `group`.
async fn reregister_and_wait(
    connection: &Connection,
    pod: &str,
    group: i32,
) -> Result<(), ClusterError> {
    let before = registration_count(&member::fetch_status_report(connection, pod).await?, group);
    member::reregister(connection, pod, false).await?;
    let deadline = runtime::clock::now() + REGISTRATION_TIMEOUT;
    loop {
        let current =
            registration_count(&member::fetch_status_report(connection, pod).await?, group);
        if current.is_some() && current != before {
            return Ok(());
        }
        if runtime::clock::now() >= deadline {
            return Err(ClusterError::Member {
                pod: format!("{}/{pod}", connection.namespace),
                message: format!(
                    "did not register within {} seconds; it keeps retrying and uses its current keys. Run `kubectl getvpn encrypt-status {pod}` for the reason",
                    REGISTRATION_TIMEOUT.as_secs()
                ),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a member's registration count for `group`, or `None` if it is not currently registered.
fn registration_count(state: &Value, group: i32) -> Option<u64> {
    let mut groups = state["groups"].as_array()?.iter();
    let entry = groups.find(|entry| entry["groupID"] == group && entry["registered"] == true)?;
    entry["registrations"].as_u64()
}

/// Returns the names of the GroupMembers for the group's gateways and VMs. These GroupMembers have
/// no pod selector and no member pods.
fn gateway_names(members: &[GroupMember], pods: &[(Pod, GroupMember)], group: &str) -> Vec<String> {
    let without_pods = |name: &String| {
        let label = labels::membership_label_key(name);
        !pods.iter().any(|(pod, _)| pod.labels().contains_key(&label))
    };
    members
        .iter()
        .filter(|member| references_local_group(member, group))
        .filter(|member| member.spec.pod_selector.is_none())
        .map(ResourceExt::name_any)
        .filter(without_pods)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use clap::Parser;
    use serde_json::json;

    use super::*;
    use crate::cli::Arguments;

    #[test]
    fn requires_pod_or_group_and_rejects_fresh_for_group() {
        let accepted = |line: &str| {
            let words = format!("getvpn reregister {line}");
            Arguments::try_parse_from(words.split_whitespace()).is_ok()
        };
        for line in ["web-0 --fresh", "web-0 --dry-run", "--group wan", "--group wan --dry-run"] {
            assert!(accepted(line), "{line}");
        }
        for line in ["", "--dry-run", "web-0 --group wan", "--group wan --fresh"] {
            assert!(!accepted(line), "{line}");
        }
    }

    #[tokio::test]
    async fn limits_concurrency_and_continues_after_failure() {
        let pods: Vec<String> =
            (0..3 * MAX_CONCURRENT_REGISTRATIONS).map(|number| number.to_string()).collect();
        let in_flight = &Cell::new(0_usize);
        let max_in_flight = &Cell::new(0_usize);
        let mut reported: Vec<String> = Vec::new();
        let failed = reregister_pods_concurrently(
            &pods,
            |pod| async move {
                in_flight.set(in_flight.get() + 1);
                max_in_flight.set(max_in_flight.get().max(in_flight.get()));
                tokio::task::yield_now().await;
                in_flight.set(in_flight.get() - 1);
                match pod {
                    "1" => Err(ClusterError::Usage("no answer".to_owned())),
                    _ => Ok(()),
                }
            },
            |line| {
                reported.push(line);
                Ok(())
            },
        )
        .await;
        assert_eq!(failed.expect("reporting succeeds"), 1);
        assert_eq!(max_in_flight.get(), MAX_CONCURRENT_REGISTRATIONS);
        let last = reported.last().expect("a line");
        let expected = format!("({} of {})", pods.len() - 1, pods.len());
        assert!(last.ends_with(&expected), "{last}");
    }

    #[test]
    fn registration_count_requires_registration_with_the_group() {
        let state = |registered: bool, count: u64| {
            json!({"groups": [
                {"groupID": 8, "registered": true, "registrations": 1},
                {"groupID": 7, "registered": registered, "registrations": count},
            ]})
        };
        assert_eq!(registration_count(&state(true, 3), 7), Some(3));
        assert_eq!(registration_count(&state(false, 3), 7), None);
        assert_eq!(registration_count(&json!({"groups": []}), 7), None);
    }

    #[test]
    fn gateway_names_exclude_pod_members_and_other_groups() {
        let member = |name: &str, group: &str, selector: &Value| -> GroupMember {
            serde_json::from_value(json!({
                "apiVersion": "getvpn.dev/v1alpha1",
                "kind": "GroupMember",
                "metadata": {"name": name},
                "spec": {"groupRef": {"name": group}, "podSelector": selector},
            }))
            .expect("a GroupMember")
        };
        let members = [
            member("edge", "wan", &Value::Null),
            member("other", "voice", &Value::Null),
            member("web", "wan", &json!({"matchLabels": {"app": "web"}})),
            member("annotated", "wan", &Value::Null),
        ];
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "a", "labels": {(labels::membership_label_key("annotated")): ""}},
        }))
        .expect("a pod");
        let pods = [(pod, members[3].clone())];
        assert_eq!(gateway_names(&members, &pods, "wan"), ["edge"]);
    }
}
