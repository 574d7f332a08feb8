//! The `reregister` command, for one pod or for all pods of a group with limited concurrency.

use std::process::ExitCode;
use std::time::Duration;

use crds::v1alpha1::GroupMember;
use futures::StreamExt;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::labels;
use operator_core::sharing::names_local_group;
use serde_json::Value;

use super::Session;
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::{member, reference, resources};
use crate::command::Failure;

/// Maximum number of concurrent re-registrations, so that key servers keep capacity for other
/// members.
const AT_ONCE: usize = 8;
/// Maximum time to wait for one member to re-register.
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval between polls of a member's state.
const PAUSE: Duration = Duration::from_millis(500);

impl Session {
    pub(super) async fn reregister_pod(
        &self,
        pod: &str,
        fresh: bool,
        dry_run: bool,
    ) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let pod = &reference::pod(to, pod).await?;
        if dry_run {
            // Check that the sidecar responds, as a real run would require.
            member::state(to, pod).await?;
            say!("{pod} would register again with all its groups. Nothing was changed.");
        } else {
            member::reregister(to, pod, fresh).await?;
            say!("{pod} registers again with all its groups");
        }
        Ok(ExitCode::SUCCESS)
    }

    pub(super) async fn reregister_group(
        &self,
        group: &str,
        dry_run: bool,
    ) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let object = resources::group(to, group).await?;
        let number = object.spec.group_id;
        let pods = resources::member_pods(to, &object).await?;
        let members = to.here().list(None, "list GroupMembers").await?;
        let machines = machines(&members, &pods, group);
        if !machines.is_empty() {
            runtime::complain!(
                "note: this command cannot re-register gateways and VMs: {}. On each of them, run `gm-sidecar reregister --config /etc/getvpn/gm.yaml`",
                machines.join(", ")
            );
        }
        // Skip sidecars that are not running; they register when they start.
        let mut names: Vec<String> = pods
            .iter()
            .filter(|(pod, _)| member::runs(pod))
            .map(|(pod, _)| member::name(to, pod))
            .collect();
        names.sort();
        if names.is_empty() {
            return Err(Failure::usage(format!(
                "group {group} has no pods with a running sidecar in namespace {}",
                to.namespace
            )));
        }
        if dry_run {
            for pod in &names {
                say!("{pod} would register again");
            }
            say!(
                "{} pods of {group}, {AT_ONCE} at a time. Nothing was changed.",
                names.len()
            );
            return Ok(ExitCode::SUCCESS);
        }
        let failed = a_few_at_a_time(
            &names,
            |pod| register_again(to, pod, number),
            |line| {
                say!("{line}");
                Ok(())
            },
        )
        .await?;
        if failed == 0 {
            return Ok(ExitCode::SUCCESS);
        }
        runtime::complain!(
            "error: {failed} of {} pods did not register again",
            names.len()
        );
        Ok(ExitCode::FAILURE)
    }
}

/// Registers `pods`, [`MAX_CONCURRENT_REGISTRATIONS`] at a time, and calls `report` for each
/// success. Returns the number of failures.
async fn a_few_at_a_time<'a, F>(
    pods: &'a [String],
    register: impl Fn(&'a str) -> F,
    mut tell: impl FnMut(String) -> Result<(), Failure>,
) -> Result<usize, Failure>
where
    F: Future<Output = Result<(), ClusterError>>,
{
    let asked = pods.iter().map(|pod| {
        let registration = register(pod.as_str());
        async move { (pod, registration.await) }
    });
    let mut answers = futures::stream::iter(asked).buffer_unordered(AT_ONCE);
    let (mut done, mut failed) = (0_usize, 0_usize);
    while let Some((pod, answer)) = answers.next().await {
        match answer {
            Ok(()) => {
                done += 1;
                tell(format!("{pod} registered again ({done} of {})", pods.len()))?;
            }
            Err(error) => {
                failed += 1;
                runtime::complain!("error: {error}");
            }
        }
    }
    Ok(failed)
}

/// Triggers re-registration of a member, and waits until it has registered with `group`.
async fn register_again(to: &Connection, pod: &str, group: i32) -> Result<(), ClusterError> {
    let before = registrations(&member::state(to, pod).await?, group);
    member::reregister(to, pod, false).await?;
    let deadline = runtime::clock::now() + PATIENCE;
    loop {
        let now = registrations(&member::state(to, pod).await?, group);
        if now.is_some() && now != before {
            return Ok(());
        }
        if runtime::clock::now() >= deadline {
            return Err(ClusterError::Member {
                pod: format!("{}/{pod}", to.namespace),
                message: format!(
                    "did not register within {} seconds; it keeps retrying and uses its current keys. Run `kubectl getvpn encrypt-status {pod}` for the reason",
                    PATIENCE.as_secs()
                ),
            });
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns a member's registration count for `group`, or `None` if it is not currently registered.
fn registrations(state: &Value, group: i32) -> Option<u64> {
    let mut groups = state["groups"].as_array()?.iter();
    let own = groups.find(|own| own["groupID"] == group && own["registered"] == true)?;
    own["registrations"].as_u64()
}

/// Returns the names of the group's gateway and VM GroupMembers, which have no pod selector and are
/// not referenced by any pod.
fn machines(members: &[GroupMember], pods: &[(Pod, GroupMember)], group: &str) -> Vec<String> {
    let without_pods = |name: &String| {
        let label = labels::membership(name);
        !pods
            .iter()
            .any(|(pod, _)| pod.labels().contains_key(&label))
    };
    members
        .iter()
        .filter(|member| names_local_group(member, group))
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
    fn either_a_pod_registers_again_or_a_group_whose_members_keep_their_keys() {
        let accepted = |line: &str| {
            let words = format!("getvpn reregister {line}");
            Arguments::try_parse_from(words.split_whitespace()).is_ok()
        };
        for line in [
            "web-0 --fresh",
            "web-0 --dry-run",
            "--group wan",
            "--group wan --dry-run",
        ] {
            assert!(accepted(line), "{line}");
        }
        for line in ["", "--dry-run", "web-0 --group wan", "--group wan --fresh"] {
            assert!(!accepted(line), "{line}");
        }
    }

    #[tokio::test]
    async fn members_register_a_few_at_a_time_and_one_that_fails_keeps_no_other_from_it() {
        let pods: Vec<String> = (0..3 * AT_ONCE).map(|number| number.to_string()).collect();
        let (under_way, most) = (&Cell::new(0_usize), &Cell::new(0_usize));
        let mut told: Vec<String> = Vec::new();
        let failed = a_few_at_a_time(
            &pods,
            |pod| async move {
                under_way.set(under_way.get() + 1);
                most.set(most.get().max(under_way.get()));
                tokio::task::yield_now().await;
                under_way.set(under_way.get() - 1);
                match pod {
                    "1" => Err(ClusterError::Usage("no answer".to_owned())),
                    _ => Ok(()),
                }
            },
            |line| {
                told.push(line);
                Ok(())
            },
        )
        .await;
        assert_eq!(failed.expect("reporting succeeds"), 1);
        assert_eq!(most.get(), AT_ONCE);
        let last = told.last().expect("a line");
        let others = format!("({} of {})", pods.len() - 1, pods.len());
        assert!(last.ends_with(&others), "{last}");
    }

    #[test]
    fn a_member_has_registered_again_when_the_group_asked_for_admitted_it_once_more() {
        let state = |registered: bool, count: u64| {
            json!({"groups": [
                {"groupID": 8, "registered": true, "registrations": 1},
                {"groupID": 7, "registered": registered, "registrations": count},
            ]})
        };
        assert_eq!(registrations(&state(true, 3), 7), Some(3));
        assert_eq!(registrations(&state(false, 3), 7), None);
        assert_eq!(registrations(&json!({"groups": []}), 7), None);
    }

    #[test]
    fn gateways_of_the_group_are_named_and_pods_are_not_taken_for_them() {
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
            "metadata": {"name": "a", "labels": {(labels::membership("annotated")): ""}},
        }))
        .expect("a pod");
        let pods = [(pod, members[3].clone())];
        assert_eq!(machines(&members, &pods, "wan"), ["edge"]);
    }
}
