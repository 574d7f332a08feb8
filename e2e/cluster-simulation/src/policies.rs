//! Checks NetworkPolicies with selectors while pods come and go, and while the policies are edited.

use std::time::Duration;

use crds::v1alpha1::NetworkPolicyMode;
use gm_firewall::trace::Fate;
use operator_core::cluster::Object;
use operator_core::objects::labels::NAMESPACE_NAME_LABEL;
use operator_core::workload::Kind;
use serde_json::json;

use crate::manifests::{BYPASSED_PORT, PORT, parse};
use crate::pod::Pod;
use crate::{FAULTS_END, Invariant, TICK, Violation, World, faults};

/// The index of a namespace.
const TRUSTED: usize = 1;
/// Open for the pods of that namespace.
const PRIVATE_PORT: u16 = 23;
/// Open for all members, by a selector that is edited without changing its meaning.
const MEMBERS_PORT: u16 = 24;
/// Time in which a configuration with addresses follows the cluster, in seconds.
const SETTLING_SECONDS: u64 = 20;

fn has_ingress_rules(pod: &Pod) -> bool {
    let policies =
        pod.kernel.ruleset().and_then(|ruleset| ruleset.rules.pod.network_policies.as_ref());
    policies.is_some_and(|policies| policies.ingress.is_some())
}

fn uses_peer_lists(pod: &Pod) -> bool {
    let policies =
        pod.kernel.ruleset().and_then(|ruleset| ruleset.rules.pod.network_policies.as_ref());
    policies.is_some_and(|policies| policies.rules().any(|rule| rule.peer_list.is_some()))
}

impl World {
    /// Even seeds have no fault.
    pub(crate) fn run_policies(&mut self, seed: u64) -> Result<(), Violation> {
        self.protect_all()?;
        let mut faults = (seed % 2 == 1).then(|| faults::Schedule::new(&mut self.cx));
        let end = self.cx.now + FAULTS_END;
        let mut next_edit = self.cx.now;
        while self.cx.now < end {
            if self.cx.now >= next_edit && self.cx.is_api_up() {
                next_edit = self.cx.after(0.0, 40.0);
                self.edit_policies();
            }
            faults.iter_mut().for_each(|faults| faults.inject(self));
            self.tick(TICK)?;
            let running = self.list_running();
            for _ in 0..4 {
                if let (Some(client), Some(server)) =
                    (self.cx.rng.choice(&running), self.cx.rng.choice(&running))
                {
                    self.check_policies(*client, *server);
                }
            }
        }
        self.tick(Duration::ZERO)
    }

    fn edit_policies(&mut self) {
        let absent = format!("absent-{}", self.cx.rng.u8(..3));
        self.cx.record("a policy's selector is edited", &absent);
        let any_pod =
            json!({ "matchExpressions": [{ "key": absent, "operator": "DoesNotExist" }] });
        let trusted =
            json!({ "matchLabels": { NAMESPACE_NAME_LABEL: self.namespaces[TRUSTED].name } });
        let ingress = json!([
            { "ports": [{ "port": PORT }, { "port": BYPASSED_PORT }] },
            { "ports": [{ "port": PRIVATE_PORT }], "from": [{ "namespaceSelector": trusted }] },
            { "ports": [{ "port": MEMBERS_PORT }], "from": [{ "namespaceSelector": {}, "podSelector": any_pod }] },
        ]);
        for index in 1..self.namespaces.len() {
            let namespace = self.namespaces[index].name;
            if self.cx.api.group_member(namespace).is_some() {
                self.update_group_member(namespace, |member| {
                    member.spec.network_policies = NetworkPolicyMode::Enforce;
                });
            }
            self.cx.api.put(Object::NetworkPolicy(parse(json!({
                "metadata": { "namespace": namespace, "name": "web", "uid": namespace },
                "spec": { "podSelector": {}, "ingress": ingress },
            }))));
        }
    }

    fn check_policies(&mut self, client: usize, server: usize) {
        let [from, to] = [client, server].map(|index| &self.pods[index]);
        if client == server || from.kind == Kind::Host || !has_ingress_rules(to) {
            return;
        }
        let is_calm = self.is_calm_for(SETTLING_SECONDS);
        let is_settled = is_calm && self.cx.has_passed(from.phase_since, SETTLING_SECONDS);
        // With lists, a new pod is admitted only once its peers have its permissions.
        let is_current = is_settled || (is_calm && uses_peer_lists(to));
        let is_trusted = from.namespace == TRUSTED;
        let names = format!("{} to {}", from.name.name, to.name.name);
        let event = if uses_peer_lists(to) {
            "a peer list is checked"
        } else {
            "a policy's addresses are checked"
        };
        if self.try_connection(client, server, PORT) != (Fate::Encrypted, true) {
            return;
        }
        self.cx.record(event, "");
        for (port, is_allowed) in [(PRIVATE_PORT, is_trusted), (MEMBERS_PORT, true)] {
            let (_, is_accepted) = self.try_connection(client, server, port);
            // Without pair keys, nothing tells the new owner of an address from the last one.
            let is_certain = is_current || (!is_allowed && self.cx.has_pair_keys);
            if is_certain && is_accepted != is_allowed {
                let result = if is_accepted { "accepted" } else { "dropped" };
                self.cx.fail(Invariant::PoliciesApply, format!("{names}:{port} is {result}"));
            }
        }
    }
}
