//! Sets and removes each optional field of the three resources, under traffic.

mod filters;

use std::time::Duration;

use crds::Kind as Resource;
use crds::v1alpha1::MigrationStep::{Bidirectional, Strict};
use gm_firewall::trace::Fate;
use operator_core::cluster::{Object, ObjectKind};
use operator_core::workload::Kind;
use serde_json::{Value, json};

use crate::kernel::Filters;
use crate::manifests::{GROUP, GROUP_MEMBER, PORT, SYSTEM, parse};
use crate::user::State;
use crate::{Invariant, TICK, Violation, World};
use Effect::{CallsNoOutsiders, Nothing, Plaintext, RefusesOutsiders};
use Resource::{GetVpnGroup, GroupMember, SecurityAssociation};

/// The index of the namespace whose GroupMember changes.
const CHANGED: usize = 2;
const SETTLING_LIMIT: Duration = Duration::from_secs(400);

/// What the user asks for with a field. Everything else must stay as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Nothing,
    Plaintext,
    RefusesOutsiders,
    CallsNoOutsiders,
}

/// Each row has a merge patch of a spec.
#[rustfmt::skip]
const ROWS: &[(Resource, &str, Effect)] = &[
    (GetVpnGroup, r#"{ "allowedNamespaces": { "from": "Selector", "names": ["bank", "shop"] } }"#, Nothing),
    (GetVpnGroup, r#"{ "clusterNetworks": ["10.1.0.0/16"] }"#, Nothing),
    (GetVpnGroup, r#"{ "direction": "ReceiveOnly" }"#, Plaintext),
    (GetVpnGroup, r#"{ "flowAnnouncements": { "allowedProtocols": ["ICMP"] } }"#, Nothing),
    (GetVpnGroup, r#"{ "ignorePluginPolicies": ["bank/ciliumnetworkpolicies.cilium.io/web"] }"#, Nothing),
    (GetVpnGroup, r#"{ "ignorePluginPoliciesIn": ["bank"] }"#, Nothing),
    (GetVpnGroup, r#"{ "ipBlocks": "ExceptPods" }"#, Nothing),
    (GetVpnGroup, r#"{ "migration": null }"#, Nothing),
    (GetVpnGroup, r#"{ "migration": { "mode": "Paused", "onFailure": "Hold", "openConnections": "Reset" } }"#, Nothing),
    // The outsider keeps connecting and being called, so both wait.
    (GetVpnGroup, r#"{ "minimum": { "outsiders": "Deny", "outgoingPlaintext": "Deny" } }"#, Nothing),
    (GetVpnGroup, r#"{ "multicastDelivery": "HeadEndReplication" }"#, Nothing),
    (GetVpnGroup, r#"{ "optOut": { "mode": "Deny" } }"#, Nothing),
    (GetVpnGroup, r#"{ "traffic": { "lifetimeSeconds": 600 } }"#, Nothing),
    (SecurityAssociation, r#"{ "antiReplay": { "mode": "Counter" } }"#, Nothing),
    (SecurityAssociation, r#"{ "lifetimeKilobytes": 4294967295, "lifetimeSeconds": 600 }"#, Nothing),
    (SecurityAssociation, r#"{ "transform": { "encapsulation": "ESP" } }"#, Nothing),
    (GroupMember, r#"{ "activeOutsiders": "Cut", "outsiders": "Deny" }"#, RefusesOutsiders),
    (GroupMember, r#"{ "activeOutsiders": "Cut" }"#, Nothing),
    (GroupMember, r#"{ "activePlaintext": "Cut", "outgoingPlaintext": "Deny" }"#, CallsNoOutsiders),
    (GroupMember, r#"{ "bypass": [{ "name": "metrics", "protocol": "TCP", "destinationPorts": ["9090"] }] }"#, Nothing),
    (GroupMember, r#"{ "bypassPods": [{ "name": "ingress", "podSelector": { "matchLabels": { "app": "ingress" } } }] }"#, Nothing),
    (GroupMember, r#"{ "direction": "Bidirectional" }"#, Nothing),
    (GroupMember, r#"{ "direction": "InboundOnly" }"#, Plaintext),
    (GroupMember, r#"{ "failClosed": { "presets": [] } }"#, Nothing),
    (GroupMember, r#"{ "failureMode": "FailOpen" }"#, Nothing),
    (GroupMember, r#"{ "interfaces": ["eth0", "net1"], "localInterface": "eth0" }"#, Nothing),
    (GroupMember, r#"{ "natTraversal": "Required" }"#, Nothing),
    (GroupMember, r#"{ "networkPolicies": "Enforce" }"#, Nothing),
    (GroupMember, r#"{ "onDeletion": "Unprotect" }"#, Nothing),
    // The pods keep calling the outsider, so this waits.
    (GroupMember, r#"{ "outgoingPlaintext": "AllowPublic" }"#, Nothing),
    // The outsider keeps connecting, so this waits.
    (GroupMember, r#"{ "outsiders": "Deny" }"#, Nothing),
    (GroupMember, r#"{ "podSelector": { "matchLabels": { "app": "web" } } }"#, Nothing),
    (GroupMember, r#"{ "podSelector": null }"#, Nothing),
    (GroupMember, r#"{ "rehearsal": "Enabled" }"#, Nothing),
    (GroupMember, r#"{ "sidecar": { "mtuBytes": 1400 } }"#, Nothing),
];

/// Lists the fields that a run of settings changes.
pub fn list_changed_fields() -> Vec<(Resource, String)> {
    let fields = ROWS.iter().flat_map(|(resource, patch, _)| {
        let patch: serde_json::Map<String, Value> = serde_json::from_str(patch).expect("JSON");
        patch.into_iter().map(|(field, _)| (*resource, field))
    });
    fields.collect()
}

impl World {
    pub(crate) fn run_settings(&mut self) -> Result<(), Violation> {
        self.protect_all()?;
        // Members have then reported the outsider, which the first row may rely on.
        self.probe_for(10, Nothing)?;
        let mut rows = ROWS.to_vec();
        self.cx.rng.shuffle(&mut rows);
        for (resource, patch, effect) in rows {
            self.cx.record("a field is set and removed", format_args!("{resource} {patch}"));
            self.set_and_remove(resource, &serde_json::from_str(patch).expect("JSON"), effect)?;
        }
        self.switch_filters()
    }

    fn set_and_remove(
        &mut self,
        resource: Resource,
        patch: &Value,
        effect: Effect,
    ) -> Result<(), Violation> {
        if effect == Plaintext {
            self.hold_namespaces(State::Reverting);
        }
        let original = self.edit_spec(resource, |spec| json_patch::merge(spec, patch));
        // Some users take it back before it has reached every member.
        if self.cx.chance(0.3) {
            let seconds = self.cx.rng.u32(..8);
            self.probe_for(seconds, effect)?;
        } else {
            self.probe_for(15, effect)?;
            self.probe_until(effect, |world| world.has_taken(effect))?;
        }
        self.cx.trace("the field is removed");
        self.edit_spec(resource, |spec| *spec = original);
        self.probe_for(4, effect)?;
        self.probe_until(effect, World::is_as_before)?;
        self.hold_namespaces(State::Protected);
        self.probe_for(2, Nothing)
    }

    /// Sets the state that the invariants see, without any action of the namespaces' users.
    fn hold_namespaces(&mut self, state: State) {
        for index in 1..self.namespaces.len() {
            self.namespaces[index].hold(state, self.cx.now);
        }
    }

    /// Changes a spec as the API server does, and returns the old one.
    fn edit_spec(&mut self, resource: Resource, edit: impl FnOnce(&mut Value)) -> Value {
        let (kind, namespace, name) = match resource {
            GetVpnGroup => (ObjectKind::Group, SYSTEM, GROUP),
            SecurityAssociation => (ObjectKind::Association, SYSTEM, GROUP),
            GroupMember => (ObjectKind::Member, self.namespaces[CHANGED].name, GROUP_MEMBER),
        };
        let mut object = match self.cx.api.get(kind, namespace, name) {
            Some(Object::Group(group)) => json!(group),
            Some(Object::Association(association)) => json!(association),
            Some(Object::Member(member)) => json!(member),
            _ => unreachable!("nothing deletes it"),
        };
        let old = object["spec"].clone();
        edit(&mut object["spec"]);
        let generation = &mut object["metadata"]["generation"];
        *generation = json!(generation.as_i64().unwrap_or(0) + 1);
        self.cx.api.put(match resource {
            GetVpnGroup => Object::Group(parse(object)),
            SecurityAssociation => Object::Association(parse(object)),
            GroupMember => Object::Member(parse(object)),
        });
        if self.cx.chance(0.1) {
            self.cx.record("the leader hangs during a change", "");
            self.hang_leader(0);
        }
        old
    }

    fn list_changed_pods(&self) -> Vec<usize> {
        let mut pods = self.list_running();
        pods.retain(|pod| self.pods[*pod].namespace == CHANGED);
        pods
    }

    fn has_taken(&self, effect: Effect) -> bool {
        match effect {
            Nothing => true,
            CallsNoOutsiders => self.has_limit_in_effect(CHANGED),
            Plaintext => self.migrated_step(CHANGED).is_some_and(|step| step < Bidirectional),
            RefusesOutsiders => {
                self.migrated_step(CHANGED) == Some(Strict)
                    && self.list_changed_pods().iter().all(|pod| self.pods[*pod].denies_outsiders())
            }
        }
    }

    fn is_as_before(&self) -> bool {
        let is_plain = |pod: &usize| {
            let pod = &self.pods[*pod];
            let mut settings = pod.saved_settings.iter();
            !pod.denies_outsiders()
                && settings.all(|settings| settings.plaintext_limit.is_none())
                && pod.filters == Filters::default()
        };
        self.has_settled_leader()
            && (1..self.namespaces.len())
                .all(|index| self.migrated_step(index) == Some(Bidirectional))
            && self.list_running().iter().all(is_plain)
    }

    fn probe_for(&mut self, seconds: u32, effect: Effect) -> Result<(), Violation> {
        let end = self.cx.now + Duration::from_secs(seconds.into());
        self.probe_until(effect, |world| world.cx.now >= end)
    }

    fn probe_until(
        &mut self,
        effect: Effect,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let limit = self.cx.now + SETTLING_LIMIT;
        while !is_done(self) {
            if self.cx.now > limit {
                self.cx.fail(Invariant::Converges, "a setting has no end".to_owned());
            }
            let running = self.list_running();
            for &client in &running {
                for &server in running.iter().filter(|server| **server != client) {
                    self.probe(client, server, effect);
                }
            }
            self.tick(TICK)?;
        }
        Ok(())
    }

    /// Checks the first packet of a new flow.
    fn probe(&mut self, client: usize, server: usize, effect: Effect) {
        let is_to_outsider = self.pods[server].kind == Kind::Outsider;
        // Without a current feed, a host encrypts every new flow into the pod networks (ADR 24).
        if is_to_outsider && self.pods[client].kind == Kind::Host {
            return;
        }
        let may_drop = effect == CallsNoOutsiders && self.pods[client].namespace == CHANGED;
        let is_from_outsider = self.pods[client].kind == Kind::Outsider;
        let may_refuse = effect == RefusesOutsiders && self.pods[server].namespace == CHANGED;
        let (fate, is_accepted) = self.try_connection(client, server, PORT);
        let problem = match (fate, is_accepted) {
            (_, is_accepted) if is_to_outsider => {
                (!is_accepted && !may_drop).then_some("is dropped")
            }
            (_, is_accepted) if is_from_outsider => {
                (!is_accepted && !may_refuse).then_some("is refused")
            }
            (Fate::Plaintext, _) if effect != Plaintext => Some("is unencrypted"),
            (_, false) => Some("is lost"),
            (Fate::Encrypted, true) => self.check_filters(client, server),
            (_, true) => None,
        };
        if let Some(problem) = problem {
            let [client, server] = [client, server].map(|pod| &self.pods[pod].name.name);
            let detail = format!("a flow from {client} to {server} {problem}: {fate:?}");
            self.cx.fail(Invariant::SettingsDoOnlyWhatTheySay, detail);
        }
    }
}
