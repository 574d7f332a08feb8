//! Tests `protect` on a network with policies. The cluster has no plugin that enforces any, so the
//! tests imitate one with a CRD and nftables rules on the nodes.

use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, Ordering};

use e2e::cluster::{Cluster, Namespace};
use operator_core::rbac::PLUGIN_POLICY_RESOURCES;
use serde_json::{Value, json};
use simulation::Rng;
use testbed::namespace::run_in;

use crate::command_line::Plugin;
use crate::load;
use crate::node_filter::NodeFilter;
use crate::shared_group::{EchoPod, SharedGroup, TIMEOUT, wait_for_condition};

const MEMBER: &str = "groupmember/protected";
const PORTS: [u16; 2] = [load::PORT, 9090];
/// Each pod's name and the index of its namespace.
const PODS: [(&str, usize); 3] = [("web", 0), ("api", 1), ("db", 1)];

/// Indices of the client and the server in [`PODS`], and the port.
type Connection = (usize, usize, u16);

fn connections() -> impl Iterator<Item = Connection> {
    let pairs = (0..PODS.len()).flat_map(|from| (0..PODS.len()).map(move |to| (from, to)));
    pairs.filter(|(from, to)| from != to).flat_map(|(from, to)| PORTS.map(|port| (from, to, port)))
}

fn measure(pods: &[EchoPod]) -> Vec<Connection> {
    std::thread::scope(|scope| {
        let attempt = |it @ (from, to, port): Connection| {
            scope.spawn(move || pods[from].reaches((pods[to].address, port).into()).then_some(it))
        };
        let attempts: Vec<_> = connections().map(attempt).collect();
        attempts.into_iter().filter_map(|it| it.join().expect("no panic")).collect()
    })
}

/// A cluster-scoped CRD with one object, `e2e-rule`.
struct PluginPolicy<'a> {
    cluster: &'a Cluster,
    definition: String,
}

/// kubectl caches the resource of each kind, so each resource needs a kind of its own.
fn imitated_kind(plural: &str) -> String {
    format!("Imitated{plural}Item")
}

impl<'a> PluginPolicy<'a> {
    fn create(cluster: &'a Cluster, group: &str, plural: &str, spec: &Value) -> Self {
        let kind = imitated_kind(plural);
        let definition = format!("{plural}.{group}");
        let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": { "name": definition, "annotations": { "api-approved.kubernetes.io": "unapproved, a test" } },
            "spec": {
                "group": group, "scope": "Cluster", "names": { "kind": kind, "plural": plural },
                "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
            },
        });
        let policy = json!({ "apiVersion": format!("{group}/v1"), "kind": kind, "metadata": { "name": "e2e-rule" }, "spec": spec });
        for object in [crd, policy] {
            let apply = || cluster.apply("default", &object.to_string()).map(Some);
            Cluster::wait_for("the object to be accepted", TIMEOUT, apply).expect("applied");
        }
        Self { cluster, definition }
    }
}

impl Drop for PluginPolicy<'_> {
    fn drop(&mut self) {
        drop(self.cluster.kubectl(&["delete", "crd", &self.definition]));
    }
}

fn apply_policy(namespace: &Namespace<'_>, name: &str, spec: &Value) {
    let policy = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": name }, "spec": spec });
    namespace.apply(&policy.to_string()).expect("applied");
}

/// Applies two random NetworkPolicies, and returns the connections that they allow.
fn generate_policies(rng: &mut Rng, namespaces: &[&Namespace<'_>]) -> Vec<Connection> {
    let mut allowed: Vec<_> = connections().collect();
    for (name, direction, peers) in
        [("generated-in", "Ingress", "from"), ("generated-out", "Egress", "to")]
    {
        let subject = rng.below(3);
        let peer = (subject + 1 + rng.below(2)) % 3;
        let port = PORTS.get(rng.below(3)).copied();
        let select = |pod: usize| json!({ "matchLabels": { "app": PODS[pod].0 } });
        let ports = Vec::from_iter(port.map(|it| json!({ "port": it })));
        let rule = json!({ peers: [{ "namespaceSelector": {}, "podSelector": select(peer) }], "ports": ports });
        let spec = json!({ "podSelector": select(subject), "policyTypes": [direction], direction.to_lowercase(): [rule] });
        apply_policy(namespaces[PODS[subject].1], name, &spec);
        allowed.retain(|&(from, to, used)| {
            let (local, remote) = if direction == "Ingress" { (to, from) } else { (from, to) };
            local != subject || (remote == peer && port.is_none_or(|it| it == used))
        });
    }
    allowed
}

/// Lets only the `allowed` TCP connections between the pods pass.
fn enforce<'a>(cluster: &'a Cluster, pods: &[EchoPod], allowed: &[Connection]) -> NodeFilter<'a> {
    let denied = connections().filter(|it| !allowed.contains(it));
    let rules = denied.map(|(from, to, port)| {
        format!(
            "ip saddr {} ip daddr {} tcp dport {port} drop\n",
            pods[from].address, pods[to].address
        )
    });
    NodeFilter::new(cluster, "e2e_plugin", &rules.collect::<String>())
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn protect_keeps_the_matrix_of_connections_or_stops_and_says_why() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespaces = ["e2e-matrix-front", "e2e-matrix-back"]
            .map(|it| Namespace::new(&cluster, it).expect("a namespace"));
        let namespaces = &namespaces.each_ref();
        let group = SharedGroup::new(&cluster, "e2e-matrix-keys", namespaces);
        let pods =
            &EchoPod::start([0, 1, 2].map(|it| (namespaces[PODS[it].1], PODS[it].0, it % 2)));
        for pod in pods {
            let listener =
                run_in(&pod.network.name, || Ok(TcpListener::bind(("0.0.0.0", PORTS[1]))));
            let listener = listener.expect("inside").expect("a free port");
            std::thread::spawn(move || listener.incoming().for_each(drop));
        }
        group.home.wait_for_group_ready("g", TIMEOUT).expect("ready");
        let first_seed =
            std::env::var("GETVPN_MATRIX_SEED").map_or(0, |it| it.parse().expect("a seed"));
        for seed in first_seed..first_seed + 6 {
            let mut rng = Rng::new(seed, 0);
            let mut allowed = generate_policies(&mut rng, namespaces);
            let calico = |selector: &str| {
                let spec = json!({ "selector": selector });
                PluginPolicy::create(
                    &cluster,
                    "crd.projectcalico.org",
                    "globalnetworkpolicies",
                    &spec,
                )
            };
            let (plugin_policy, reason) = match seed % 6 {
                0 | 1 => (None, None),
                2 => (Some(calico("app == 'elsewhere'")), None),
                // The network enforces nothing.
                3 => {
                    allowed = connections().collect();
                    (None, Some("rules of `generated-"))
                }
                // A plugin's policy denies one more connection.
                4 => {
                    let (_, server, _) = allowed.remove(rng.below(allowed.len()));
                    (Some(calico(&format!("app == '{}'", PODS[server].0))), Some("/e2e-rule`"))
                }
                // A plugin whose resources getvpn does not know allows one more.
                _ => {
                    let extra = connections().find(|it| !allowed.contains(it));
                    allowed = connections()
                        .filter(|it| allowed.contains(it) || Some(*it) == extra)
                        .collect();
                    (None, Some("rules of `generated-"))
                }
            };
            let network = enforce(&cluster, pods, &allowed);
            assert_eq!(measure(pods), allowed, "seed {seed}: without getvpn");
            let is_done = AtomicBool::new(false);
            let (code, output) = std::thread::scope(|scope| {
                scope.spawn(|| {
                    while !is_done.load(Ordering::Relaxed) {
                        assert_eq!(measure(pods), allowed, "seed {seed}: during `protect`");
                        std::thread::sleep(std::time::Duration::from_millis(500));
                    }
                });
                let timeout = if reason.is_some() { "--timeout=45s" } else { "--timeout=200s" };
                let result = group.run("protect", namespaces, &[timeout]);
                is_done.store(true, Ordering::Relaxed);
                result
            });
            println!(
                "seed {seed}: {} of 12 allowed; exit code {code}: {}",
                allowed.len(),
                output.lines().last().unwrap_or_default()
            );
            assert_eq!(measure(pods), allowed, "seed {seed}: {output}");
            assert!(
                reason.map_or(code == 0, |it| code != 0 && output.contains(it)),
                "seed {seed}: {output}"
            );
            if code != 2 {
                group.expect("unprotect", namespaces, &[], (0, ""));
            }
            drop((network, plugin_policy));
            for namespace in namespaces {
                namespace.kubectl(&["delete", "networkpolicies", "--all"]).expect("deleted");
            }
        }
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn a_plugin_policy_holds_a_new_migration_and_is_reported_later() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = &Namespace::new(&cluster, "e2e-plugin").expect("a namespace");
        let group = SharedGroup::new(&cluster, "e2e-plugin-keys", &[namespace]);
        let [client, server] = EchoPod::start([(namespace, "client", 0), (namespace, "server", 1)]);
        group.expect("protect", &[namespace], &["--rehearse"], (0, "found nothing"));
        let selects_all = json!({ "endpointSelector": {}, "appliedTo": [{ "podSelector": {} }] });
        let kinds = PLUGIN_POLICY_RESOURCES
            .iter()
            .flat_map(|(group, plurals)| plurals.iter().map(move |plural| (*group, *plural)));
        for (group, plural) in kinds {
            let policy = PluginPolicy::create(&cluster, group, plural, &selects_all);
            wait_for_condition(
                namespace,
                MEMBER,
                "Migrated",
                &format!("{}/e2e-rule", policy.definition),
            );
        }

        // The operator lists Cilium's nodes together with its policies.
        let _nodes = PluginPolicy::create(&cluster, "cilium.io", "ciliumnodes", &json!({}));
        let plural = "ciliumclusterwidenetworkpolicies";
        let policy = PluginPolicy::create(&cluster, "cilium.io", plural, &selects_all);
        group.expect("protect", &[namespace], &[], (2, "cilium.io/e2e-rule"));
        // The label and GitOps do without the command, so the operator must wait too.
        let patch = ["patch", MEMBER, "--type=merge", "-p", r#"{"spec":{"rehearsal":"Disabled"}}"#];
        namespace.kubectl(&patch).expect("patched");
        wait_for_condition(namespace, MEMBER, "Migrated", "InboundOnly: these policies");
        group.expect(
            "protect",
            &[namespace],
            &["--ignore-plugin-policy", &format!("{}/e2e-rule", policy.definition)],
            (0, "is encrypted"),
        );
        group.patch(&json!({ "ignorePluginPolicies": null }));
        wait_for_condition(namespace, MEMBER, "PluginPolicies", "NotEnforced");
        group.expect("protect", &[namespace], &[], (0, "is encrypted"));
        let (_, findings, _) = Plugin::new(namespace).run(&["diagnose"], None);
        assert!(
            findings.contains("cilium.io/e2e-rule") && client.reaches(server.server()),
            "{findings}"
        );

        let to_all = json!([{ "to": [{ "ipBlock": { "cidr": "0.0.0.0/0" } }] }]);
        apply_policy(
            namespace,
            "internet",
            &json!({ "podSelector": {}, "policyTypes": ["Egress"], "egress": to_all }),
        );
        let status = group.home.json(&["getvpngroup/g"]).expect("a group")["status"].take();
        assert_eq!(status["ipBlocks"], "AllAddresses");
        group.patch(&json!({ "ipBlocks": "ExceptPods" }));
        let is_denied = || Ok((!client.reaches(server.server())).then_some(()));
        Cluster::wait_for("the ipBlock to match no pod", TIMEOUT, is_denied).expect("denied");
        group.patch(&json!({ "ipBlocks": null }));
        client.wait_until_it_reaches(server.server());

        let later = json!({ "apiVersion": "cilium.io/v1", "kind": imitated_kind(plural), "metadata": { "name": "later" } });
        let arguments = ["create", "--dry-run=server", "--warnings-as-errors", "-f", "-"];
        let warning = cluster.kubectl_with_input(&arguments, &later.to_string());
        assert!(format!("{warning:?}").contains("flowAnnouncements"), "{warning:?}");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn protect_proposes_announcements_and_the_plugin_then_keeps_deciding() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = &Namespace::new(&cluster, "e2e-opening").expect("a namespace");
        let group = SharedGroup::new(&cluster, "e2e-opening-keys", &[namespace]);
        let [client, server] = EchoPod::start([(namespace, "client", 0), (namespace, "server", 1)]);
        let (api_group, plurals) = PLUGIN_POLICY_RESOURCES[2];
        let selects_all = json!({ "endpointSelector": {} });
        let _policy = PluginPolicy::create(&cluster, api_group, plurals[0], &selects_all);
        let one_way = format!("ip saddr {} tcp dport {} drop", server.address, load::PORT);
        let _network = NodeFilter::new(&cluster, "e2e_opening", &one_way);
        let opening = ["opening", "--group=e2e-opening-keys/g", &namespace.name];
        let print_opening = || Plugin::new(namespace).run(&opening, None);

        group.expect("protect", &[namespace], &[], (2, "--announce-flows"));
        assert_eq!(print_opening().0, 2);
        let flags = ["--announce-flows"];
        group.expect("protect", &[namespace], &flags, (3, "enableDefaultDeny"));
        assert!(namespace.json(&[MEMBER]).is_err());
        let manifests = print_opening().1;
        let manifests =
            manifests.replace("CiliumClusterwideNetworkPolicy", &imitated_kind(plurals[0]));
        namespace.apply(&manifests).expect("applied");
        group.expect("protect", &[namespace], &flags, (0, "is encrypted"));
        assert!(client.reaches(server.server()) && !server.reaches(client.server()));
        let conditions = namespace.json(&[MEMBER]).expect("a GroupMember").to_string();
        assert!(!conditions.contains("PluginPolicies"), "{conditions}");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn announcements_wait_for_a_sidecar_that_cannot_send_them() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = &Namespace::new(&cluster, "e2e-raw").expect("a namespace");
        let group = SharedGroup::new(&cluster, "e2e-raw-keys", &[namespace]);
        group.patch(&json!({ "allowedNamespaces": { "placement": "Sidecar" } }));
        let flags = ["--placement=sidecar"];
        group.expect("protect", &[namespace], &flags, (0, ""));
        let _earlier = EchoPod::start([(namespace, "earlier", 0)]);
        let wait_for =
            |text| wait_for_condition(&group.home, "getvpngroup/g", "FlowsChecked", text);

        group.patch(&json!({ "flowAnnouncements": {} }));
        wait_for("e2e-raw/earlier");
        let [client, server] = EchoPod::start([(namespace, "client", 0), (namespace, "server", 1)]);
        let status = group.home.json(&["getvpngroup/g"]).expect("a group")["status"].take();
        assert_eq!(status["flowAnnouncements"], "Listening");
        let delete = ["delete", "pod", "earlier"];
        namespace.kubectl(&delete).expect("deleted");
        wait_for("Enforced");

        load::serve_name(&server.network);
        let responses = load::start_udp_flow(&client.network, server.server());
        responses.recv_timeout(TIMEOUT).expect("a response");
        assert!(client.reaches(server.server()));
        let _network =
            NodeFilter::new(&cluster, "e2e_raw", &format!("tcp dport {} drop", load::PORT));
        assert!(!client.reaches(server.server()));
    }
}
