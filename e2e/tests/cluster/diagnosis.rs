//! Tests that `kubectl getvpn diagnose` names the cause of a fault.

mod faults;
mod scene;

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

mod alone {
    use super::faults::{FAULTS, send_one_way};
    use super::scene::Scene;
    use super::*;

    /// `GETVPN_FAULTS` selects the faults whose name contains one of its comma-separated words.
    #[test]
    #[ignore = "needs a cluster"]
    fn each_planted_fault_is_named_first_and_ends_with_its_repair() {
        let cluster = Cluster::connect().expect("a cluster");
        let scene = Scene::new(&cluster);
        let selection = std::env::var("GETVPN_FAULTS").unwrap_or_default();
        let selected = FAULTS
            .iter()
            .filter(|fault| selection.split(',').any(|word| fault.name.contains(word)));
        let mut failures = Vec::new();
        for fault in selected {
            let started = runtime::clock::now();
            let repair = (fault.plant)(&scene);
            let named = scene.wait_for_cause(fault.reason, fault.words);
            let named_after = started.elapsed();
            drop(repair);
            scene.wait_for_health().expect(fault.name);
            let named = named.map_err(|error| format!("{error:#}"));
            println!(
                "{}: {named:?} after {named_after:.0?}, over after {:.0?}",
                fault.name,
                started.elapsed()
            );
            failures.extend(named.err().map(|error| format!("{}: {error}", fault.name)));
        }
        assert!(failures.is_empty(), "{}", failures.join("\n\n"));
        let flow = send_one_way(&scene);
        scene.diagnose_without_problems("a one-way flow", || true);
        drop(flow);
        scene.roll_out_without_problems();
    }
}
