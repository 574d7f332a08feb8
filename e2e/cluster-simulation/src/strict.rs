//! Runs the faults in a group that forbids outgoing plaintext. Unlike `exceptions.rs`, this check
//! knows no excuse.

use std::net::IpAddr;

use crds::v1alpha1::OutgoingPlaintext;
use gm_firewall::Reason;
use gm_firewall::trace::{Fate, Origin};
use operator_core::cluster::{Object, ObjectKind};
use operator_core::migration::plaintext::CONDITION_PLAINTEXT_FORBIDDEN;
use operator_core::objects::conditions::find_condition;
use operator_core::workload::Kind;
use serde_json::json;

use crate::exceptions::Route;
use crate::manifests::{GROUP, PORT, SYSTEM, parse};
use crate::user::State;
use crate::{Invariant, World};

const PUBLIC_SERVER: [u8; 4] = [198, 51, 100, 7];
const NODE: [u8; 4] = [192, 0, 2, 1];

impl World {
    /// With `Allow`, the group lacks the field, and the same check applies to migrated namespaces.
    pub(crate) fn forbid_plaintext(&mut self, limit: OutgoingPlaintext, has_public_pods: bool) {
        self.cx.limit = Some(limit);
        if has_public_pods {
            self.cx.pod_prefix = [203, 1];
        }
        let Some(Object::Group(group)) = self.cx.api.get(ObjectKind::Group, SYSTEM, GROUP) else {
            unreachable!("it exists from the start");
        };
        let mut group = json!(group);
        group["spec"]["minimum"] = json!({ "outgoingPlaintext": limit });
        group["spec"]["clusterNetworks"] = json!([self.cx.pod_network()]);
        self.cx.api.put(Object::Group(parse(group)));
    }

    /// Returns whether the status of the namespace says that its pods send no plaintext.
    pub(crate) fn has_limit_in_effect(&self, namespace: usize) -> bool {
        let member = self.cx.api.group_member(self.namespaces[namespace].name);
        let Some(member) = member.filter(|member| member.spec.host.is_none()) else {
            return false;
        };
        if self.cx.limit == Some(OutgoingPlaintext::Allow) {
            return self.is_migrated(namespace);
        }
        let conditions = member.status.as_ref().map_or(&[][..], |status| &status.conditions);
        find_condition(conditions, CONDITION_PLAINTEXT_FORBIDDEN).is_some_and(|condition| {
            condition.status == "True"
                && condition.observed_generation == member.metadata.generation
        })
    }

    /// Checks a packet that is meant for a pod of `namespace`.
    pub(crate) fn check_limit(
        &mut self,
        from: usize,
        namespace: usize,
        to: IpAddr,
        route: Route,
        sent: Fate,
    ) {
        let Some(limit) = self.cx.limit else {
            return;
        };
        if !self.has_limit_in_effect(self.pods[from].namespace) {
            return;
        }
        // A caller may have ended before its namespace got the limit.
        let predates_limit = matches!(route, Route::Client(caller)
            if !self.pods[caller].has_network() && self.pods[caller].outgoing_plaintext() < limit);
        if self.has_limit_in_effect(namespace) && !predates_limit {
            self.cx.count("limit: a packet between limited pods is checked");
            if !self.has_fresh_feed(&self.pods[from]) {
                self.cx.count("limit: its sender has a stale roster");
            }
            if sent == Fate::Dropped(Reason::PlaintextForbidden) {
                self.cx.count("limit: it is dropped instead of leaking");
            }
        } else if limit == OutgoingPlaintext::Allow || matches!(route, Route::Client(_)) {
            return;
        } else {
            self.cx.count("limit: a request to another pod is checked");
        }
        if sent == Fate::Plaintext {
            let detail = self.describe_packet(from, to, route.peer());
            self.cx.fail(Invariant::ForbiddenMeansNoPlaintext, detail);
        }
    }

    /// Checks that the public exception passes a public server, and no node.
    pub(crate) fn check_public_exception(&mut self, from: usize) {
        let limit = self.cx.limit.filter(|limit| *limit > OutgoingPlaintext::Allow);
        if limit.is_none() || !self.has_limit_in_effect(self.pods[from].namespace) {
            return;
        }
        let is_excepted = limit == Some(OutgoingPlaintext::AllowPublic);
        for (to, must_pass) in [(PUBLIC_SERVER, is_excepted), (NODE, false)] {
            let segment = self.new_connection(from, to.into(), PORT);
            let sent = self.send(from, segment, Origin::Socket(0));
            self.pods[from].kernel.close(segment.sockets);
            self.cx.count("limit: a request to a public address is checked");
            if (sent == Fate::Plaintext) != must_pass {
                let detail = format!("{} to {to:?} is {sent:?}", self.pods[from].name.name);
                self.cx.fail(Invariant::ForbiddenMeansNoPlaintext, detail);
            }
        }
    }

    /// Keeps a member down while the other pods are replaced, so that it gets no roster and no hello.
    pub(crate) fn replace_peers_unnoticed(&mut self, pod: usize) {
        let until = self.cx.after(20.0, 40.0);
        self.restart_member(pod, until);
        for other in self.list_running() {
            if other != pod && self.pods[other].kind != Kind::Host && self.cx.rng.bool() {
                self.replace_pod(other);
            }
        }
    }

    /// Returns a protected namespace that has not reached its limit.
    pub(crate) fn find_unlimited_namespace(&self) -> Option<String> {
        self.cx.limit?;
        let mut namespaces = self.namespaces.iter().enumerate();
        let (_, found) = namespaces.find(|(index, namespace)| {
            namespace.state == State::Protected
                && namespace.placement.is_some()
                && !self.has_limit_in_effect(*index)
        })?;
        Some(format!("{} does not forbid plaintext", found.name))
    }
}
