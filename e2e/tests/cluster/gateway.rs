//! Tests a gateway, a member that the operator does not inject. The plugin provides its certificate
//! and configuration, and the gateway registers with them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, group};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;

const LIMIT: Duration = Duration::from_secs(400);
const IMAGE: &str = concat!("getvpn/gm-sidecar:", env!("CARGO_PKG_VERSION"));
const BINDING: &str = "e2e-gateway-requests";

/// The gateway's GroupMember, and a ServiceAccount that may only request certificates for that
/// GroupMember.
pub(crate) const GATEWAY: &str = "apiVersion: getvpn.dev/v1alpha1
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
fn machine() -> String {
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
fn account(space: &Namespace<'_>, directory: &Path) -> PathBuf {
    let config = space
        .kubectl(&["config", "view", "--minify", "--flatten", "-o", "json"])
        .expect("the administrator's kubeconfig");
    let mut config: Value = serde_json::from_str(&config).expect("JSON");
    let token = space
        .kubectl(&["create", "token", "edge"])
        .expect("a token");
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
pub(crate) fn start(space: &Namespace<'_>, files: &Path) {
    let configuration = Plugin::new(space).succeeds(&["member", "config", "edge"]);
    fs::write(files.join("gm.yaml"), configuration).expect("written");
    let from = format!("--from-file={}", files.display());
    space
        .kubectl(&["create", "secret", "generic", "edge-files", &from])
        .expect("created");
    space.apply(&machine()).expect("applied");
    Cluster::wait_for("the gateway to register", LIMIT, || {
        let program = [
            "/gm-sidecar",
            "status",
            "--config",
            "/etc/getvpn/gm.yaml",
            "--output",
            "json",
        ];
        let state = space
            .cluster
            .exec(&space.name, "machine", "member", &program)?;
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
fn a_gateway_gets_and_renews_its_certificate_by_its_own_account_and_registers_with_it() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-gateway").expect("a namespace");
    // The gateway reaches all three key servers through one address, so its exchange must stick to
    // one server.
    space.apply(&group("wan", 3)).expect("applied");
    space.apply(GATEWAY).expect("applied");
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": { "name": BINDING },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "getvpn-request-certificates" },
        "subjects": [{ "kind": "ServiceAccount", "name": "edge", "namespace": space.name }],
    });
    space.apply(&binding.to_string()).expect("applied");
    space.group_ready("wan", LIMIT).expect("key servers");

    let (home, files) = (
        tempfile::tempdir().expect("a directory"),
        tempfile::tempdir().expect("a directory"),
    );
    let place = files.path().display().to_string();
    let certify = |plugin: &Plugin<'_>, member: &str| {
        plugin.run(
            &["member", "certificate", member, "--directory", &place],
            None,
        )
    };
    let administrator = Plugin::new(&space);
    let edge = Plugin::with(&space, account(&space, home.path()));

    // Issue and then renew the certificate. The private key is reused, and only its owner can read
    // it.
    let (code, said, complained) = certify(&edge, "edge");
    assert_eq!(code, 0, "{complained}");
    let identity = format!("edge.{}.member.getvpn", space.name);
    assert!(said.contains(&identity) && said.contains("renew"), "{said}");
    let (key, chain) = (
        read(files.path(), "member.key"),
        read(files.path(), "chain.pem"),
    );
    let mode = fs::metadata(files.path().join("member.key")).expect("the key file exists");
    assert_eq!(mode.permissions().mode() & 0o777, 0o600);
    let (code, _, complained) = certify(&edge, "edge");
    assert_eq!(code, 0, "{complained}");
    assert_eq!(read(files.path(), "member.key"), key);
    assert_ne!(read(files.path(), "chain.pem"), chain);

    // Invalid requests are rejected with the matching reason.
    for (who, member, reason) in [
        (&edge, "wan", "NotAllowed"),
        (&edge, "nothing", "NotAllowed"),
        (&administrator, "wan", "SelectsPods"),
        (&administrator, "nothing", "NoGroupMember"),
    ] {
        let (code, _, complained) = certify(who, member);
        assert_eq!(code, 1, "{member}: {complained}");
        assert!(complained.contains(reason), "{member}: {complained}");
    }
    Cluster::wait_for("an Event", LIMIT, || {
        let events = space.json(&["events"])?;
        let mut events = events["items"].as_array().into_iter().flatten();
        let told = events.any(|event| {
            event["reason"] == "CertificateIssued" && event["involvedObject"]["name"] == "edge"
        });
        Ok(told.then_some(()))
    })
    .expect("the GroupMember has a CertificateIssued Event");
    let binding = ["delete", "clusterrolebinding", BINDING];
    cluster.kubectl(&binding).expect("deleted");

    // The key servers accept the certificate.
    start(&space, files.path());
    // The queried key server may lag behind the key server that handled the registration, so poll.
    Cluster::wait_for("the gateway in the list of members", LIMIT, || {
        let members = administrator.json(&["members", "wan"]).to_string();
        anyhow::ensure!(members.contains(&identity), "{members}");
        Ok(Some(()))
    })
    .expect("a member");
}
