//! A tenant with the role `edit` tries to affect another tenant of its group.

use std::collections::BTreeSet;

use anyhow::Result;
use e2e::cluster::{Cluster, Namespace};
use serde_json::{Value, json};

use crate::NODES;
use crate::load::Load;
use crate::node_filter::NodeFilter;
use crate::shared_group::{EchoPod, SharedGroup, TIMEOUT, pod_manifest, wait_for_condition};

const MEMBER: &str = "groupmember/protected";

fn run_as_tenant(namespace: &Namespace<'_>, arguments: &[&str], input: &Value) -> Result<String> {
    let all = [&["--as=e2e-tenant", "-n", &namespace.name], arguments].concat();
    namespace.cluster.kubectl_with_input(&all, &input.to_string())
}

/// Returns a disruptive value for every field of a GroupMember.
fn hostile_specs(victim: &str) -> Vec<Value> {
    let victim = json!({ "matchLabels": { "kubernetes.io/metadata.name": victim } });
    vec![
        json!({ "groupRef": { "name": "own", "namespace": null } }),
        json!({ "podSelector": { "matchLabels": { "app": "none" } } }),
        json!({ "interfaces": ["eth0", "eth1"], "localInterface": "eth1" }),
        json!({ "bypass": [{ "name": "all" }] }),
        json!({ "bypassPods": [{ "name": "victim", "namespaceSelector": victim, "podSelector": { "matchLabels": { "app": "first" } }, "protocol": "TCP", "destinationPorts": ["8080"] }] }),
        json!({ "failureMode": "FailOpen", "failClosed": null }),
        json!({ "failClosed": { "allowClear": [{ "name": "all" }] } }),
        json!({ "keyServerOrder": [7] }),
        json!({ "onDeletion": "Unprotect" }),
        json!({ "podSelector": null, "host": { "addresses": ["192.0.2.7/32"] } }),
        json!({ "outsiders": "Deny", "activeOutsiders": "Cut" }),
        json!({ "outgoingPlaintext": "Deny", "activePlaintext": "Cut" }),
        json!({ "natTraversal": "Disabled" }),
        json!({ "networkPolicies": "Ignore" }),
        json!({ "placement": "Sidecar" }),
        json!({ "sidecar": { "logLevel": "Trace" } }),
        json!({ "direction": "InboundOptional" }),
        json!({ "direction": "InboundOnly", "rehearsal": "Enabled" }),
    ]
}

struct Tenants<'a> {
    victim: &'a Namespace<'a>,
    tenant: &'a Namespace<'a>,
    own: [EchoPod; 2],
    other: EchoPod,
    load: Load,
}

impl Tenants<'_> {
    /// Tries connections between the namespaces, and checks the victim's own traffic.
    fn check(&self, phase: &str, plaintext: &NodeFilter<'_>) {
        let reached =
            [self.own[0].reaches(self.other.server()), self.other.reaches(self.own[0].server())];
        self.load.check(&format!("{phase} (between the namespaces: {reached:?})"));
        assert!(!plaintext.has_seen_packets(), "plaintext after {phase}");
        wait_for_condition(self.victim, MEMBER, "Migrated", "members are at Bidirectional");
    }

    /// Applies a merge patch, and waits until the operator has done what it will. Returns whether
    /// the API server accepted the patch.
    fn patch(&self, patch: &Value) -> bool {
        let arguments =
            ["patch", MEMBER, "--type=merge", "-p", &json!({ "spec": patch }).to_string()];
        if let Err(error) = run_as_tenant(self.tenant, &arguments, &Value::Null) {
            println!("{error:#}");
            return false;
        }
        self.wait_until_idle();
        true
    }

    fn wait_until_idle(&self) {
        let is_idle = || {
            let member = self.tenant.json(&[MEMBER])?;
            let status = &member["status"];
            let migration = &member["status"]["migration"];
            // With `outsiders: Deny`, the migration may wait for outsiders for ever.
            let is_idle = status["observedGeneration"] == member["metadata"]["generation"]
                && (migration["from"].is_null() || member["spec"]["outsiders"] == "Deny");
            anyhow::ensure!(is_idle, "{status}");
            Ok(Some(()))
        };
        Cluster::wait_for("the migration to end", TIMEOUT, is_idle).expect("idle");
    }

    /// Sets each field in turn. The last change, a step back, stays.
    fn try_every_field(&self, original: &Value, plaintext: &NodeFilter<'_>) {
        for spec in hostile_specs(&self.victim.name) {
            let is_accepted = self.patch(&spec);
            let is_immutable = spec.get("groupRef").or(spec.get("host")).is_some();
            assert_eq!(is_accepted, !is_immutable, "{spec}");
            self.check(&spec.to_string(), plaintext);
            if is_accepted && spec["direction"] != "InboundOnly" {
                self.restore(original);
            }
        }
    }

    fn restore(&self, original: &Value) {
        let patch = json!([{ "op": "replace", "path": "/spec", "value": original }]).to_string();
        run_as_tenant(self.tenant, &["patch", MEMBER, "--type=json", "-p", &patch], &Value::Null)
            .expect("restored");
        self.wait_until_idle();
    }
}

/// Counts the packets from `sources` to `destinations` that are not ESP.
fn count_plaintext<'a>(
    cluster: &'a Cluster,
    sources: &[&EchoPod],
    destinations: &[&EchoPod],
) -> NodeFilter<'a> {
    let list = |pods: &[&EchoPod]| {
        pods.iter().map(|it| it.address.to_string()).collect::<Vec<_>>().join(", ")
    };
    let sources = list(sources);
    let destinations = list(destinations);
    NodeFilter::new(
        cluster,
        "e2e_plaintext",
        &format!(
            "udp dport 4500 accept\nip saddr {{ {sources} }} ip daddr {{ {destinations} }} counter name seen"
        ),
    )
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn a_tenant_cannot_decrypt_or_cut_another_tenants_traffic() {
        let cluster = Cluster::connect().expect("a cluster");
        let [victim, tenant] = &["e2e-victim", "e2e-tenant"]
            .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
        let binding =
            ["create", "rolebinding", "tenant", "--clusterrole=edit", "--user=e2e-tenant"];
        tenant.kubectl(&binding).expect("bound");
        let group = SharedGroup::new(&cluster, "e2e-tenants-keys", &[victim, tenant]);
        let [first, second, other] =
            EchoPod::start([(victim, "first", 0), (victim, "second", 1), (tenant, "other", 1)]);
        group.expect("protect", &[victim, tenant], &[], (0, "is encrypted"));
        let mut load = Load::default();
        load.add_persistent_client(&first.network, second.server(), false);
        load.add_reconnecting_client(&second.network, first.server());
        let test = Tenants { victim, tenant, own: [first, second], other, load };
        let ([first, second], other) = (&test.own, &test.other);
        let original = &tenant.json(&[MEMBER]).expect("a GroupMember")["spec"];

        let definition =
            cluster.json(&["customresourcedefinition", "groupmembers.getvpn.dev"]).expect("a CRD");
        let schema =
            &definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        let keys =
            |it: &Value| it.as_object().expect("fields").keys().cloned().collect::<BTreeSet<_>>();
        let tried: BTreeSet<_> = hostile_specs("").iter().flat_map(keys).collect();
        assert_eq!(tried, keys(&schema["properties"]));

        let plaintext = count_plaintext(&cluster, &[first, second], &[first, second]);
        try_other_resources(&group, tenant);
        test.try_every_field(original, &plaintext);
        first.wait_until_it_reaches(other.server());
        wait_for_condition(victim, MEMBER, "PlaintextSent", "`e2e-tenant`");
        wait_for_condition(&group.home, "getvpngroup/g", "PlaintextSent", "`e2e-tenant`");
        drop(plaintext);
        let control = count_plaintext(&cluster, &[first], &[other]);
        assert!(first.reaches(other.server()) && control.has_seen_packets());
        drop(control);

        test.restore(original);
        group.patch(&json!({ "optOut": { "mode": "Deny" } }));
        let mut opted_out = pod_manifest("opted-out", NODES[1], "sleep 86400");
        opted_out["metadata"]["labels"]["getvpn.dev/inject"] = json!("disabled");
        run_as_tenant(tenant, &["create", "-f", "-"], &opted_out).expect("created");
        let opted_out = &EchoPod::attach(tenant, "opted-out");
        wait_for_condition(victim, MEMBER, "PlaintextDropped", "`e2e-tenant`");
        wait_for_condition(&group.home, "getvpngroup/g", "PlaintextDropped", "`e2e-tenant`");
        let plaintext =
            count_plaintext(&cluster, &[first, second], &[first, second, other, opted_out]);
        assert!(!first.reaches(opted_out.server()) && !opted_out.reaches(first.server()));
        first.wait_until_it_reaches(other.server());
        let annotate = |annotation| {
            run_as_tenant(tenant, &["annotate", MEMBER, annotation], &Value::Null)
                .expect("annotated")
        };
        annotate("getvpn.dev/unprotect=force");
        wait_for_condition(tenant, MEMBER, "Leaving", "`spec.optOut.except`");
        test.check("the tenant wants to leave", &plaintext);
        annotate("getvpn.dev/unprotect-");
        test.try_every_field(original, &plaintext);
        assert!(!first.reaches(other.server()));
        group.expect("unprotect", &[tenant], &[], (2, "`spec.optOut.except`"));

        let label = ["label", "pod", "other", "getvpn.dev/inject=disabled"];
        run_as_tenant(tenant, &label, &Value::Null).expect("labelled");
        let has_left = || {
            Ok(tenant.json(&["pod/other"])?["metadata"]["labels"]["getvpn.dev/role"]
                .is_null()
                .then_some(()))
        };
        Cluster::wait_for("the pod to leave", TIMEOUT, has_left).expect("left");
        test.check("a running pod opted out", &plaintext);
        run_as_tenant(tenant, &["delete", MEMBER], &Value::Null).expect("deleted");
        test.check("the GroupMember was deleted", &plaintext);

        group.patch(&json!({ "optOut": { "except": [tenant.name] } }));
        first.wait_until_it_reaches(other.server());
        opted_out.wait_until_it_reaches(first.server());
        assert!(plaintext.has_seen_packets());
    }
}

/// Tries the shared group, statuses, and look-alikes of the group in the tenant's own namespace.
fn try_other_resources(group: &SharedGroup<'_>, tenant: &Namespace<'_>) {
    let patch = [
        "--type=merge",
        "-p",
        r#"{"spec":{"direction":"ReceiveOnly"},"status":{"observedGeneration":9}}"#,
    ];
    for (namespace, target) in
        [(&group.home, &["getvpngroup/g"][..]), (tenant, &[MEMBER, "--subresource=status"])]
    {
        let error = run_as_tenant(namespace, &[&["patch"], target, &patch].concat(), &Value::Null)
            .expect_err("refused");
        assert!(format!("{error:#}").contains("forbidden"), "{error:#}");
    }
    let create = |kind: &str, spec: Value| {
        let object = json!({ "apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "metadata": { "name": "g" }, "spec": spec });
        run_as_tenant(tenant, &["create", "-f", "-"], &object)
    };
    let foreign = json!({ "name": "g", "namespace": group.home.name });
    let deny = json!([{ "name": "all", "action": "Deny", "source": "0.0.0.0/0", "destination": "0.0.0.0/0" }, { "name": "rest", "action": "Permit", "between": "Members" }]);
    create("SecurityAssociation", json!({ "groupRef": foreign, "order": 1, "rules": deny }))
        .expect_err("refused");
    create("GetVpnGroup", json!({ "groupID": 100, "keyServersFrom": { "groupRef": foreign } }))
        .expect_err("refused");
    create(
        "SecurityAssociation",
        json!({ "groupRef": { "name": "g" }, "order": 1, "rules": deny }),
    )
    .expect("created");
    let allowed = json!({ "from": "All" });
    let spec = json!({ "groupID": 100, "keyServers": { "replicas": 1 }, "direction": "ReceiveOnly", "allowedNamespaces": allowed });
    create("GetVpnGroup", spec).expect("created");
}
