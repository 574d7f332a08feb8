//! Tests that `kubectl getvpn diagnose` names the cause of a fault.

use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, Namespace};

use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(400);

/// `protect` creates no resource in a namespace until the group is ready.
#[test]
#[ignore = "needs a cluster"]
fn pending_volume_is_named_in_a_namespace_that_waits_for_the_group() {
    let cluster = Cluster::connect().expect("a cluster");
    let [servers, shop] = ["e2e-volume-servers", "e2e-volume-shop"]
        .map(|name| Namespace::new(&cluster, name).expect("a namespace"));
    let group = format!(
        "apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata: {{ name: wan }}
spec:
  groupID: 100
  identity: Hostname
  keyServers: {{ replicas: 1, storage: {{ className: missing }} }}
  allowedNamespaces: {{ from: Selector, names: [{}] }}",
        shop.name
    );
    servers.apply(&group).expect("applied");

    let findings = Cluster::wait_for("`diagnose` to name the volume", TIMEOUT, || {
        let (code, findings, notes) = Plugin::new(&shop).run(&["diagnose"], None);
        let volume = "PersistentVolumeClaim/state-wan-ks-0 in namespace e2e-volume-servers";
        ensure!(
            code == 3 && findings.contains(volume) && findings.contains("\"missing\" not found"),
            "{findings}{notes}"
        );
        Ok(Some(findings))
    })
    .expect("named");
    assert!(!findings.contains("logs"), "{findings}");
}
