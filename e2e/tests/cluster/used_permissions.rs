//! Checks that the operator has no unused RBAC permission. This runs after all other tests and
//! reads the operator's requests from the API server's audit log.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use anyhow::{Context as _, Result};
use e2e::cluster::{Cluster, Namespace, OPERATOR_NAMESPACE, group_manifest};
use k8s_openapi::ByteString;
use operator_core::rbac::{RULES, Rule, Scope};
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};

/// Resources and names whose permissions the API server checks during admission of other requests,
/// so they never appear in the audit log. Separate tests show that they are needed.
const CHECKED_DURING_ADMISSION: [&str; 3] = ["signers", "getvpngroups/finalizers", "*"];

/// An API request by the operator, as recorded in the audit log.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AuditedRequest {
    verb: String,
    group: String,
    resource: String,
    namespace: String,
    name: String,
}

impl AuditedRequest {
    /// Converts an audit event to the one or two requests that had to be authorized. Returns `None`
    /// if authorization was denied or the event concerns no resource.
    fn from_audit_event(event: &Value) -> Option<[Option<Self>; 2]> {
        let object = event.get("objectRef")?;
        // Only the authorization decision counts. A request that admission rejected still used the
        // permission.
        if event["annotations"]["authorization.k8s.io/decision"] != "allow" {
            return None;
        }
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut resource = text(&object["resource"]);
        if let Some(subresource) = object["subresource"].as_str() {
            resource = format!("{resource}/{subresource}");
        }
        let with_verb = |verb: &str| Self {
            verb: verb.to_owned(),
            group: text(&object["apiGroup"]),
            resource: resource.clone(),
            namespace: text(&object["namespace"]),
            name: text(&object["name"]),
        };
        let verb = text(&event["verb"]);
        // A server-side apply that creates the object also needs the `create` permission.
        let created = verb == "patch" && event["responseStatus"]["code"] == 201;
        Some([Some(with_verb(&verb)), created.then(|| with_verb("create"))])
    }

    /// Returns whether this request used the permission that `rule` grants for `verb` on
    /// `resource`.
    fn uses_permission(&self, rule: &Rule, resource: &str, verb: &str) -> bool {
        self.verb == verb
            && self.group == rule.group
            && self.resource == resource
            && (self.namespace == OPERATOR_NAMESPACE) == (rule.scope == Scope::Own)
            && (rule.names.is_empty() || rule.names.contains(&self.name.as_str()))
    }
}

/// Reads all requests that the operator has made since the cluster started from the audit log.
fn read_operator_requests(cluster: &Cluster) -> Result<BTreeSet<AuditedRequest>> {
    let operator = format!("\"system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator\"");
    let logs = cluster.paths.machine_dir("control").join("log");
    let mut found = BTreeSet::new();
    for file in std::fs::read_dir(&logs).with_context(|| logs.display().to_string())? {
        let file = file?;
        if !file.file_name().to_string_lossy().starts_with("audit") {
            continue;
        }
        for line in BufReader::new(File::open(file.path())?).lines() {
            let line = line?;
            // Ignore parse errors, because the last line may be incomplete.
            if line.contains(&operator)
                && let Ok(event) = serde_json::from_str(&line)
            {
                found.extend(
                    AuditedRequest::from_audit_event(&event).into_iter().flatten().flatten(),
                );
            }
        }
    }
    Ok(found)
}

/// Grants `rules` to `user` in all namespaces.
fn grant_cluster_role(cluster: &Cluster, user: &str, rules: &Value) {
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": { "name": user },
        "rules": rules,
    });
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": { "name": user },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": user },
        "subjects": [{ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user }],
    });
    for object in [role, binding] {
        cluster.kubectl_with_input(&["apply", "-f", "-"], &object.to_string()).expect("applied");
    }
}

fn revoke_cluster_role(cluster: &Cluster, user: &str) {
    cluster.kubectl(&["delete", "clusterrole,clusterrolebinding", user]).expect("deleted");
}

/// Asserts that the API server rejects a kubectl command by `user` with an error containing
/// `expected`.
///
/// Retries on other errors, because newly granted permissions take a moment to apply.
fn assert_rejected(
    cluster: &Cluster,
    user: &str,
    arguments: &[&str],
    input: &Value,
    expected: &str,
) {
    let mut all = vec!["--as", user];
    all.extend(arguments);
    Cluster::wait_for(expected, Duration::from_secs(60), || {
        match cluster.kubectl_with_input(&all, &input.to_string()) {
            Ok(output) => panic!("the request of {user} was unexpectedly allowed: {output}"),
            Err(error) if format!("{error:#}").contains(expected) => Ok(Some(())),
            Err(error) => Err(error),
        }
    })
    .unwrap_or_else(|error| panic!("{error:#}"));
}

#[test]
#[ignore = "needs a cluster"]
fn block_owner_deletion_requires_finalizers_permission() {
    const USER: &str = "e2e-no-finalizers";
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-rights").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    let uid =
        namespace.json(&["getvpngroup", "wan"]).expect("the group")["metadata"]["uid"].clone();
    grant_cluster_role(
        &cluster,
        USER,
        &json!([{ "apiGroups": [""], "resources": ["configmaps"], "verbs": ["create", "get", "patch"] }]),
    );
    let owned = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": "owned", "namespace": namespace.name, "ownerReferences": [{
            "apiVersion": "getvpn.dev/v1alpha1", "kind": "GetVpnGroup", "name": "wan", "uid": uid,
            "controller": true, "blockOwnerDeletion": true,
        }] },
    });
    let create = ["create", "-f", "-"];
    assert_rejected(&cluster, USER, &create, &owned, "cannot set blockOwnerDeletion");
    revoke_cluster_role(&cluster, USER);
}

#[test]
#[ignore = "needs a cluster"]
fn a_policy_with_parameters_requires_permission_for_the_name_asterisk() {
    const USER: &str = "e2e-no-parameters";
    let cluster = Cluster::connect().expect("a cluster");
    let group = "admissionregistration.k8s.io";
    grant_cluster_role(
        &cluster,
        USER,
        &json!([{ "apiGroups": [group], "resources": ["validatingadmissionpolicies"], "verbs": ["create"] }]),
    );
    let pods = json!({ "apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"] });
    let policy = json!({
        "apiVersion": format!("{group}/v1"),
        "kind": "ValidatingAdmissionPolicy",
        "metadata": { "name": USER },
        "spec": {
            "paramKind": { "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember" },
            "matchConstraints": { "resourceRules": [pods] },
            "validations": [{ "expression": "true" }],
        },
    });
    let create = ["create", "--dry-run=server", "-f", "-"];
    assert_rejected(&cluster, USER, &create, &policy, "spec.paramKind: Forbidden");
    revoke_cluster_role(&cluster, USER);
}

#[test]
#[ignore = "needs a cluster"]
fn approving_and_signing_csr_requires_signer_permission() {
    const USER: &str = "e2e-no-signer";
    const CSR_NAME: &str = "e2e-rights";
    let cluster = Cluster::connect().expect("a cluster");
    grant_cluster_role(
        &cluster,
        USER,
        &json!([{
            "apiGroups": ["certificates.k8s.io"],
            "resources": [
                "certificatesigningrequests", "certificatesigningrequests/approval", "certificatesigningrequests/status",
            ],
            "verbs": ["get", "update"],
        }]),
    );
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(vec!["edge".to_owned()]).expect("parameters");
    let request = params.serialize_request(&key).and_then(|it| it.pem());
    let certificate = params.self_signed(&key).expect("a certificate").pem();
    let mut object = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": { "name": CSR_NAME },
        "spec": {
            // No controller handles requests for this signer.
            "signerName": "example.com/e2e",
            "request": ByteString(request.expect("a request").into_bytes()),
            "usages": ["digital signature"],
        },
    });
    let delete = ["delete", "csr", CSR_NAME, "--ignore-not-found"];
    cluster.kubectl(&delete).expect("deleted");
    cluster.kubectl_with_input(&["create", "-f", "-"], &object.to_string()).expect("created");

    let approve = ["certificate", "approve", CSR_NAME];
    assert_rejected(&cluster, USER, &approve, &Value::Null, "not permitted to approve");

    cluster.kubectl(&approve).expect("approved");
    object = cluster.json(&["certificatesigningrequest", CSR_NAME]).expect("the request");
    object["status"]["certificate"] = json!(ByteString(certificate.into_bytes()));
    let status =
        format!("/apis/certificates.k8s.io/v1/certificatesigningrequests/{CSR_NAME}/status");
    let sign = ["replace", "--raw", &status, "-f", "-"];
    assert_rejected(&cluster, USER, &sign, &object, "not permitted to sign");

    cluster.kubectl(&delete).expect("deleted");
    revoke_cluster_role(&cluster, USER);
}

mod alone {
    use super::*;

    /// The other tests of links use other clusters, and so another audit log.
    #[test]
    #[ignore = "needs a cluster"]
    fn the_operator_deletes_the_group_of_a_removed_link_and_no_other() {
        let cluster = Cluster::connect().expect("a cluster");
        let kubectl = |command: &str| {
            let arguments = ["-n", OPERATOR_NAMESPACE].into_iter().chain(command.split(' '));
            cluster.kubectl(&arguments.collect::<Vec<_>>())
        };
        for (id, name, labels) in [
            (1, "link-a-b", json!({ "getvpn.dev/link-of": "e2e-linked" })),
            (2, "e2e-linked", json!({})),
        ] {
            let group = json!({
                "apiVersion": "getvpn.dev/v1alpha1",
                "kind": "GetVpnGroup",
                "metadata": { "name": name, "labels": labels },
                "spec": { "groupID": id, "identity": "Hostname", "keyServers": { "replicas": 1 } },
            });
            cluster.apply(OPERATOR_NAMESPACE, &group.to_string()).expect("a group");
        }
        kubectl("wait --for=delete getvpngroup/link-a-b --timeout=120s").expect("deleted");
        let operator = format!("system:serviceaccount:{OPERATOR_NAMESPACE}:getvpn-operator");
        let refusal = kubectl(&format!("--as {operator} delete getvpngroup e2e-linked"));
        assert!(format!("{:#}", refusal.expect_err("refused")).contains("may only"));
        kubectl("delete getvpngroup e2e-linked").expect("deleted");
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn the_operator_used_every_right_that_it_has() {
        let cluster = Cluster::connect().expect("a cluster");
        let requests = read_operator_requests(&cluster).expect("the API server's audit log");
        let mut unused = Vec::new();
        for rule in RULES {
            for resource in rule.resources {
                for verb in rule.verbs {
                    let used = CHECKED_DURING_ADMISSION.contains(resource)
                        || rule.names.iter().any(|it| CHECKED_DURING_ADMISSION.contains(it))
                        || requests
                            .iter()
                            .any(|request| request.uses_permission(rule, resource, verb));
                    if !used {
                        unused
                            .push(format!("{verb} {resource} ({:?}): {}", rule.scope, rule.reason));
                    }
                }
            }
        }
        assert!(
            unused.is_empty(),
            "the operator has not used these permissions since the cluster started:\n{}",
            unused.join("\n")
        );
    }
}
