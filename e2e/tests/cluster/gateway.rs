//! Tests a gateway, a member that the operator does not inject. The plugin provides its certificate
//! and configuration, and the gateway registers with them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, group_manifest};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(400);
const IMAGE: &str = concat!("getvpn/gm-sidecar:", env!("CARGO_PKG_VERSION"));
const CLUSTER_ROLE_BINDING: &str = "e2e-gateway-requests";

/// The gateway's GroupMember, and a ServiceAccount that may only request certificates for that
/// GroupMember.
pub(crate) const GATEWAY_MANIFEST: &str = "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: { name: edge }
spec: { groupRef: { name: wan } }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: edge }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: edge-certificate }
rules:
- { apiGroups: [getvpn.dev], resources: [groupmembers/certificate], resourceNames: [edge], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: edge-certificate }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: edge-certificate }
subjects: [{ kind: ServiceAccount, name: edge }]
";

/// Returns the manifest of a pod that simulates a gateway host. The pod runs `gm-sidecar` with
/// mounted files, and the webhook does not modify it.
fn gateway_pod() -> String {
    format!(
        "apiVersion: v1
kind: Pod
metadata: {{ name: machine }}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 2
  automountServiceAccountToken: false
  securityContext:
    sysctls: [{{ name: net.ipv4.ip_unprivileged_port_start, value: \"0\" }}]
  containers:
  - name: member
    image: {IMAGE}
    args: [run, --config, /etc/getvpn/gm.yaml]
    securityContext:
      runAsUser: 0
      allowPrivilegeEscalation: false
      capabilities: {{ drop: [ALL], add: [NET_ADMIN] }}
    volumeMounts:
    - {{ name: files, mountPath: /etc/getvpn }}
    - {{ name: run, mountPath: /run/getvpn }}
    - {{ name: tun, mountPath: /dev/net/tun }}
  volumes:
  - {{ name: files, secret: {{ secretName: edge-files, defaultMode: 0400 }} }}
  - {{ name: run, emptyDir: {{}} }}
  - {{ name: tun, hostPath: {{ path: /dev/net/tun, type: CharDevice }} }}
",
        node = NODES[0]
    )
}

/// Writes a kubeconfig for the ServiceAccount `edge` to `directory`, and returns its path.
fn write_edge_kubeconfig(namespace: &Namespace<'_>, directory: &Path) -> PathBuf {
    let config = namespace
        .kubectl(&["config", "view", "--minify", "--flatten", "-o", "json"])
        .expect("the administrator's kubeconfig");
    let mut config: Value = serde_json::from_str(&config).expect("JSON");
    let token = namespace.kubectl(&["create", "token", "edge"]).expect("a token");
    config["users"][0]["user"] = json!({ "token": token.trim() });
    let path = directory.join("kubeconfig");
    fs::write(&path, config.to_string()).expect("written");
    path
}

fn read(directory: &Path, name: &str) -> String {
    fs::read_to_string(directory.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Starts the pod `machine` as the gateway `edge` with the certificate in `files`, and waits until
/// the gateway has registered.
pub(crate) fn start(namespace: &Namespace<'_>, files: &Path) {
    let configuration = Plugin::new(namespace).run_until_ok(&["member", "config", "edge"]);
    fs::write(files.join("gm.yaml"), configuration).expect("written");
    let from = format!("--from-file={}", files.display());
    namespace.kubectl(&["create", "secret", "generic", "edge-files", &from]).expect("created");
    namespace.apply(&gateway_pod()).expect("applied");
    Cluster::wait_for("the gateway to register", TIMEOUT, || {
        let command =
            ["/gm-sidecar", "status", "--config", "/etc/getvpn/gm.yaml", "--output", "json"];
        let state = namespace.cluster.exec(&namespace.name, "machine", "member", &command)?;
        let state: Value = serde_json::from_str(&state)?;
        if state["groups"][0]["registered"] == true {
            return Ok(Some(()));
        }
        anyhow::bail!("{}", state["groups"][0])
    })
    .expect("a registration");
}

#[test]
#[ignore = "needs a cluster"]
fn gateway_obtains_and_renews_certificate_with_own_account_and_registers() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-gateway").expect("a namespace");
    // The gateway reaches all three key servers through one address, so its exchange must stick to
    // one server.
    namespace.apply(&group_manifest("wan", 3)).expect("applied");
    namespace.apply(GATEWAY_MANIFEST).expect("applied");
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": { "name": CLUSTER_ROLE_BINDING },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "getvpn-request-certificates" },
        "subjects": [{ "kind": "ServiceAccount", "name": "edge", "namespace": namespace.name }],
    });
    namespace.apply(&binding.to_string()).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");

    let home = tempfile::tempdir().expect("a directory");
    let files = tempfile::tempdir().expect("a directory");
    let cert_dir = files.path().display().to_string();
    let certify = |plugin: &Plugin<'_>, member: &str| {
        plugin.run(&["member", "certificate", member, "--directory", &cert_dir], None)
    };
    let administrator = Plugin::new(&namespace);
    let edge = Plugin::with_kubeconfig(&namespace, write_edge_kubeconfig(&namespace, home.path()));

    // Issue and then renew the certificate. The private key is reused, and only its owner can read
    // it.
    let (code, stdout, stderr) = certify(&edge, "edge");
    assert_eq!(code, 0, "{stderr}");
    let identity = format!("edge.{}.member.getvpn", namespace.name);
    assert!(stdout.contains(&identity) && stdout.contains("renew"), "{stdout}");
    let key = read(files.path(), "member.key");
    let chain = read(files.path(), "chain.pem");
    let mode = fs::metadata(files.path().join("member.key")).expect("the key file exists");
    assert_eq!(mode.permissions().mode() & 0o777, 0o600);
    let (code, _, stderr) = certify(&edge, "edge");
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(read(files.path(), "member.key"), key);
    assert_ne!(read(files.path(), "chain.pem"), chain);

    // Invalid requests are rejected with the matching reason.
    for (requester, member, reason) in [
        (&edge, "wan", "NotAllowed"),
        (&edge, "nothing", "NotAllowed"),
        (&administrator, "wan", "SelectsPods"),
        (&administrator, "nothing", "NoGroupMember"),
    ] {
        let (code, _, stderr) = certify(requester, member);
        assert_eq!(code, 1, "{member}: {stderr}");
        assert!(stderr.contains(reason), "{member}: {stderr}");
    }
    Cluster::wait_for("an Event", TIMEOUT, || {
        let events = namespace.json(&["events"])?;
        let mut events = events["items"].as_array().into_iter().flatten();
        let found = events.any(|event| {
            event["reason"] == "CertificateIssued" && event["involvedObject"]["name"] == "edge"
        });
        Ok(found.then_some(()))
    })
    .expect("the GroupMember has a CertificateIssued Event");
    let binding = ["delete", "clusterrolebinding", CLUSTER_ROLE_BINDING];
    cluster.kubectl(&binding).expect("deleted");

    // The key servers accept the certificate.
    start(&namespace, files.path());
    // The queried key server may lag behind the key server that handled the registration, so poll.
    Cluster::wait_for("the gateway in the list of members", TIMEOUT, || {
        let members = administrator.json(&["members", "wan"]).to_string();
        anyhow::ensure!(members.contains(&identity), "{members}");
        Ok(Some(()))
    })
    .expect("a member");
}
