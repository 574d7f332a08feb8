//! Switches between the two ways in which a NetworkPolicy applies to encrypted flows.

use crds::announcements::AnnouncementStep::Enforced;
use crds::v1alpha1::NetworkPolicyMode;
use operator_core::cluster::{Object, ObjectKind};
use operator_core::migration::announcements::current_step;
use operator_core::pods::namespace_protection::CREATED_BY_LABEL;
use serde_json::json;

use super::{CHANGED, GetVpnGroup, GroupMember, Nothing};
use crate::manifests::{PORT, parse};
use crate::{Violation, World};

const POLICY: &str = "only-web";
const CLOSED_PORT: u16 = 22;
/// Announcements begin, members stop enforcing, and announcements end.
const FIRST_SWITCHES: [bool; 3] = [true, false, true];
const SWITCHES: usize = 14;

impl World {
    /// Starts with members that enforce a policy, and then switches either field at random times.
    pub(super) fn switch_filters(&mut self) -> Result<(), Violation> {
        let namespace = self.namespaces[CHANGED].name;
        self.update_group_member(namespace, |member| {
            let (key, value) = CREATED_BY_LABEL;
            member.metadata.labels = Some([(key.to_owned(), value.to_owned())].into());
        });
        self.edit_spec(GroupMember, |spec| spec["networkPolicies"] = json!("Enforce"));
        self.cx.api.put(Object::NetworkPolicy(parse(json!({
            "metadata": { "namespace": namespace, "name": POLICY, "uid": POLICY },
            "spec": { "podSelector": {}, "policyTypes": ["Ingress"], "ingress": [{ "ports": [{ "port": PORT }] }] },
        }))));
        self.probe_until(Nothing, |world| {
            let enforces = |pod: &usize| {
                world.pods[*pod]
                    .filters
                    .policies
                    .as_ref()
                    .is_some_and(|policies| policies.ingress.is_some())
            };
            world.passes_esp() && world.list_changed_pods().iter().all(enforces)
        })?;
        self.cx.must_filter = true;

        for switch in 0..SWITCHES {
            let group = self.cx.api.group().expect("a group");
            let announces = group.spec.flow_announcements.is_some();
            let step = current_step(group);
            let member = self.cx.api.group_member(namespace).expect("a GroupMember");
            let enforces = member.spec.network_policies == NetworkPolicyMode::Enforce;
            // A user who gives up the only filter that has ever worked has asked for none.
            let is_about_announcements =
                FIRST_SWITCHES.get(switch).copied().unwrap_or(self.cx.rng.bool());
            if is_about_announcements && (enforces || !announces || step == Some(Enforced)) {
                let event = match (announces, enforces) {
                    (false, _) => "announcements are turned on",
                    (true, true) => "announcements are turned off",
                    (true, false) => "announcements are turned off while only they filter",
                };
                self.cx.record(event, format_args!("at {step:?}"));
                let value = (!announces).then(|| json!({}));
                self.edit_spec(GetVpnGroup, |spec| spec["flowAnnouncements"] = json!(value));
            } else if announces || !enforces {
                let mode = if enforces { "Ignore" } else { "Enforce" };
                self.cx.record("networkPolicies changes", format_args!("to {mode} at {step:?}"));
                self.edit_spec(GroupMember, |spec| spec["networkPolicies"] = json!(mode));
            }
            let seconds = self.cx.rng.choice([2, 5, 15, 50]).expect("a duration");
            self.probe_for(seconds, Nothing)?;
            if switch == 1 {
                self.probe_until(Nothing, |world| {
                    world.cx.api.group().and_then(current_step) == Some(Enforced)
                })?;
            }
        }

        self.edit_spec(GroupMember, |spec| spec["networkPolicies"] = json!("Enforce"));
        self.edit_spec(GetVpnGroup, |spec| spec["flowAnnouncements"] = json!(null));
        self.probe_until(Nothing, |world| {
            let mut pods = world.list_running().into_iter();
            world.cx.api.group().and_then(current_step).is_none()
                && pods.all(|pod| world.pods[pod].filters.announcements.is_none())
        })
    }

    /// Returns whether a companion of the policy makes the network pass ESP.
    fn passes_esp(&self) -> bool {
        let namespace = self.namespaces[CHANGED].name;
        let companion = format!("getvpn-{POLICY}");
        self.cx.api.get(ObjectKind::NetworkPolicy, namespace, &companion).is_some()
    }

    fn has_policy(&self, pod: usize) -> bool {
        self.cx.must_filter && self.pods[pod].namespace == CHANGED
    }

    /// Returns whether the network plugin passes an unencrypted connection to `port` of `pod`.
    pub(crate) fn network_allows(&self, pod: usize, port: u16) -> bool {
        port == PORT || !self.has_policy(pod)
    }

    /// Says what is wrong with the encrypted flows between two members, given that one arrives.
    pub(super) fn check_filters(&mut self, client: usize, server: usize) -> Option<&'static str> {
        if !self.has_policy(server) {
            return None;
        }
        if !self.passes_esp() {
            return Some("is dropped, although the policy allows it");
        }
        let (_, is_accepted) = self.try_connection(client, server, CLOSED_PORT);
        is_accepted.then_some("arrives, although the policy denies it")
    }
}
