//! A group that several namespaces share, and plain pods to add to it.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, Namespace, PodNetns, TOOLS_IMAGE};
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::command_line::Plugin;
use crate::load;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(200);

pub(crate) struct SharedGroup<'a> {
    /// The group's own namespace.
    pub(crate) home: Namespace<'a>,
}

impl<'a> SharedGroup<'a> {
    /// Creates the group `g` as `protect` would, but with one key server.
    pub(crate) fn new(cluster: &'a Cluster, name: &str, allowed: &[&Namespace<'_>]) -> Self {
        let home = Namespace::new(cluster, name).expect("a namespace");
        let names = json!(allowed.iter().map(|it| &it.name).collect::<Vec<_>>());
        let manifests = format!(
            "{{ apiVersion: getvpn.dev/v1alpha1, kind: GetVpnGroup, metadata: {{ name: g }}, spec: {{
  groupID: 100, keyServers: {{ replicas: 1 }}, identity: Hostname, migration: {{ holdSeconds: 1 }},
  allowedNamespaces: {{ from: Selector, names: {names}, placement: Node }} }} }}
---
{{ apiVersion: getvpn.dev/v1alpha1, kind: SecurityAssociation, metadata: {{ name: g }}, spec: {{
  groupRef: {{ name: g }}, order: 100, rules: [{{ name: members, action: Permit, between: Members }}] }} }}"
        );
        home.apply(&format!("---\n{manifests}")).expect("applied");
        Self { home }
    }

    /// Runs `protect` or `unprotect`. Returns the exit code and all output.
    pub(crate) fn run(
        &self,
        command: &str,
        namespaces: &[&Namespace<'_>],
        flags: &[&str],
    ) -> (i32, String) {
        let group = format!("--group={}/g", self.home.name);
        let mut arguments = vec![command, "namespace"];
        arguments.extend(namespaces.iter().map(|it| it.name.as_str()));
        arguments.extend((command == "protect").then_some(group.as_str()));
        arguments.extend(flags);
        let (code, stdout, stderr) = Plugin::new(&self.home).run(&arguments, None);
        (code, stdout + &stderr)
    }

    #[track_caller]
    pub(crate) fn expect(
        &self,
        command: &str,
        namespaces: &[&Namespace<'_>],
        flags: &[&str],
        (code, text): (i32, &str),
    ) {
        let (found, output) = self.run(command, namespaces, flags);
        assert!(
            found == code && output.contains(text),
            "{command} {flags:?}: exit code {found}: {output}"
        );
    }

    pub(crate) fn patch(&self, spec: &Value) {
        let patch = json!({ "spec": spec }).to_string();
        let arguments = ["patch", "getvpngroup", "g", "--type=merge", "-p", &patch];
        self.home.kubectl(&arguments).expect("patched");
    }
}

/// Returns a pod with the label `app: NAME` that runs a shell `script`.
pub(crate) fn pod_manifest(name: &str, node: &str, script: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "labels": { "app": name } },
        "spec": {
            "nodeSelector": { "kubernetes.io/hostname": node },
            "terminationGracePeriodSeconds": 1,
            "containers": [{ "name": "main", "image": TOOLS_IMAGE, "command": ["sh", "-c", script] }],
        },
    })
}

/// A pod that echoes on [`load::PORT`].
pub(crate) struct EchoPod {
    pub(crate) address: IpAddr,
    pub(crate) network: PodNetns,
}

impl EchoPod {
    /// Starts each `(namespace, name, index of the node)`.
    pub(crate) fn start<const N: usize>(pods: [(&Namespace<'_>, &str, usize); N]) -> [Self; N] {
        for (namespace, name, node) in pods {
            let manifest = pod_manifest(name, NODES[node], "sleep 86400").to_string();
            Cluster::wait_for("admission", TIMEOUT, || namespace.apply(&manifest).map(Some))
                .expect("admitted");
        }
        pods.map(|(namespace, name, _)| Self::attach(namespace, name))
    }

    pub(crate) fn attach(namespace: &Namespace<'_>, name: &str) -> Self {
        let address = namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready");
        let network =
            PodNetns::attach(namespace.cluster, &namespace.name, name).expect("its network");
        load::serve(&network);
        Self { address, network }
    }

    pub(crate) fn server(&self) -> SocketAddr {
        (self.address, load::PORT).into()
    }

    /// Returns whether a connection to `to` is established within a second and a half.
    pub(crate) fn reaches(&self, to: SocketAddr) -> bool {
        let connect = || Ok(TcpStream::connect_timeout(&to, Duration::from_millis(1500)).is_ok());
        run_in(&self.network.name, connect).expect("inside")
    }

    pub(crate) fn wait_until_it_reaches(&self, to: SocketAddr) {
        Cluster::wait_for("a connection", TIMEOUT, || Ok(self.reaches(to).then_some(())))
            .expect("connected");
    }
}

/// Waits until `object` has a condition of type `kind` whose JSON contains `text`.
#[track_caller]
pub(crate) fn wait_for_condition(namespace: &Namespace<'_>, object: &str, kind: &str, text: &str) {
    let found = Cluster::wait_for(&format!("{kind} of {object} to say {text}"), TIMEOUT, || {
        let conditions = namespace.json(&[object])?["status"]["conditions"].take();
        let mut all = conditions.as_array().into_iter().flatten();
        ensure!(all.any(|it| it["type"] == kind && it.to_string().contains(text)), "{conditions}");
        Ok(Some(()))
    });
    found.expect("the condition");
}
