//! The namespaces, groups and pods that the roster scenarios share.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::cluster::{
    Cluster, ClusterCapture, NODES, Namespace, PodNetns, group_manifest, member_pod, pod_network,
};
use e2e::traffic::{Traffic, TrafficConfig};
use e2e::wait::wait_for;
use kube::api::{DeleteParams, LogParams};
use serde_json::json;

pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
/// The group with the rule `between: Members`.
pub(super) const GROUP: &str = "roster";
const GROUP_NAMESPACE: &str = "load-web";
/// The label of the namespaces that [`GROUP`] allows.
const ALLOWED_LABEL: &str = "getvpn.dev/load-allowed";
/// A port that only members use, so that a capture need not know their addresses.
pub(super) const MEMBERS_PORT: u16 = 7391;
/// The port for traffic between a member and an outsider.
pub(super) const PUBLIC_PORT: u16 = 7392;
/// The rate of [`TestPod::send_to`] in packets per second.
pub(super) const PACKET_RATE: u32 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PodKind {
    Outsider,
    /// A member of [`GROUP`] that the node agent runs.
    Node,
    /// A member of [`GROUP`] with a sidecar.
    Sidecar,
    /// A member of a group with a CIDR rule that the node agent runs.
    Cidr,
}

impl PodKind {
    fn label(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

pub(super) struct Application<'a> {
    pub(super) cluster: &'a Cluster,
    /// The namespace of both groups.
    pub(super) web: Namespace<'a>,
    pub(super) api: Namespace<'a>,
    /// A namespace without injection, where pods can start while the operator is down.
    pub(super) outside: Namespace<'a>,
}

impl<'a> Application<'a> {
    pub(super) fn create(cluster: &'a Cluster) -> Result<Self> {
        let web = Namespace::new(cluster, GROUP_NAMESPACE)?;
        let api = Namespace::new(cluster, "load-api")?;
        let outside = Namespace::new(cluster, "load-outside")?;
        cluster.kubectl(&["label", "namespace", &outside.name, "getvpn.dev/injection-"])?;
        set_allowed(&api, true)?;

        let networks = format!("source: {0}, destination: {0}", pod_network());
        let selector = json!({ "matchLabels": { ALLOWED_LABEL: "true" } });
        let allowed = json!({ "from": "Selector", "selector": selector });
        let settings = format!("groupID: 101\n  allowedNamespaces: {allowed}");
        let group = group_manifest(GROUP, 1)
            .replace(&networks, "between: Members")
            .replace("name: pods", "name: members")
            .replace("groupID: 100", &settings);
        web.apply(&group)?;
        let cidr_group = PodKind::Cidr.label();
        web.apply(&(group_manifest(&cidr_group, 1) + "  placement: Node\n"))?;
        for namespace in [&web, &api] {
            create_group_members(namespace)?;
        }
        for group in [GROUP, &cidr_group] {
            web.wait_for_group_ready(group, TIMEOUT)?;
        }
        Ok(Self { cluster, web, api, outside })
    }

    /// Starts a capture that counts unencrypted packets from and to [`MEMBERS_PORT`].
    ///
    /// As a control, an identical capture must first find the traffic of two outsiders on one node.
    pub(super) fn start_capture(&self) -> Result<ClusterCapture> {
        let start = || {
            ClusterCapture::start(self.cluster, &*NODES)
                .inspect(|capture| capture.expect_encrypted_port(MEMBERS_PORT))
        };
        let outsider = || TestPod::start(&self.outside, PodKind::Outsider, NODES[0], "true");
        let from = outsider()?;
        let to = outsider()?;
        let control = start()?;
        from.count_lost_packets(&to, MEMBERS_PORT)?;
        let found = control.finish()?.plaintext;
        println!("  control without members: {found} unencrypted");
        ensure!(found > 0, "the capture does not see pod traffic");
        start()
    }
}

/// Stops `capture`, and fails if it found unencrypted packets.
pub(super) fn ensure_encrypted(capture: ClusterCapture) -> Result<()> {
    let counts = capture.finish()?;
    println!("  between members: {} unencrypted", counts.plaintext);
    ensure!(counts.plaintext == 0, "{:?}", counts.examples);
    Ok(())
}

pub(super) fn set_allowed(namespace: &Namespace<'_>, allowed: bool) -> Result<()> {
    let label = format!("{ALLOWED_LABEL}={allowed}");
    let command = ["label", "--overwrite", "namespace", &namespace.name, &label];
    namespace.cluster.kubectl(&command).map(drop)
}

/// Creates one GroupMember of [`GROUP`] for each placement.
pub(super) fn create_group_members(namespace: &Namespace<'_>) -> Result<()> {
    for (kind, placement) in [(PodKind::Node, "Node"), (PodKind::Sidecar, "Sidecar")] {
        let member = json!({
            "apiVersion": "getvpn.dev/v1alpha1",
            "kind": "GroupMember",
            "metadata": { "name": kind.label() },
            "spec": {
                "groupRef": { "name": GROUP, "namespace": GROUP_NAMESPACE },
                "podSelector": { "matchLabels": { "app.kubernetes.io/part-of": kind.label() } },
                "placement": placement,
            },
        });
        namespace.apply(&member.to_string())?;
    }
    Ok(())
}

/// A ready pod that is deleted on drop.
pub(super) struct TestPod<'a> {
    namespace: &'a Namespace<'a>,
    pub(super) name: String,
    pub(super) ip: IpAddr,
    pub(super) netns: PodNetns,
    /// The time from the pod's creation until it was ready.
    pub(super) start_time: Duration,
}

impl<'a> TestPod<'a> {
    /// Starts a pod that runs the shell command `script` and keeps running afterwards.
    pub(super) fn start(
        namespace: &'a Namespace<'a>,
        kind: PodKind,
        node: &str,
        script: &str,
    ) -> Result<Self> {
        static NEXT_NUMBER: AtomicU32 = AtomicU32::new(0);
        let label = kind.label();
        let name = format!("{label}-{}", NEXT_NUMBER.fetch_add(1, Ordering::Relaxed));
        let script = format!("{script} & trap exit TERM; sleep 86400 & wait");
        let started = Instant::now();
        namespace.apply(&member_pod(&name, &label, node, &["sh", "-c", &script], ""))?;
        let ip = namespace.wait_for_pod_ready(&name, TIMEOUT)?;
        Ok(Self {
            start_time: started.elapsed(),
            netns: PodNetns::attach(namespace.cluster, &namespace.name, &name)?,
            namespace,
            name,
            ip,
        })
    }

    pub(super) fn exec(&self, command: &[&str]) -> Result<String> {
        let Namespace { cluster, name } = self.namespace;
        cluster.exec(name, &self.name, "main", command)
    }

    pub(super) fn logs(&self) -> Result<String> {
        let params = LogParams { container: Some("main".to_owned()), ..LogParams::default() };
        Ok(self.namespace.with_pods(async |pods| pods.logs(&self.name, &params).await)?)
    }

    pub(super) fn send_to(&self, to: &TestPod<'_>, port: u16) -> Result<Traffic> {
        Traffic::start(&TrafficConfig {
            from: (self.netns.name.clone(), self.ip),
            to: (to.netns.name.clone(), to.ip),
            port,
            rate: PACKET_RATE,
            size: 200,
        })
    }

    /// Sends at least 20 packets, and returns how many did not arrive.
    pub(super) fn count_lost_packets(&self, to: &TestPod<'_>, port: u16) -> Result<u64> {
        let traffic = self.send_to(to, port)?;
        wait_for("20 packets", TIMEOUT, Duration::from_millis(20), || {
            Ok((traffic.sent() >= 20).then_some(()))
        })?;
        Ok(traffic.stop()?.lost())
    }
}

impl Drop for TestPod<'_> {
    fn drop(&mut self) {
        // If this fails, the pod is deleted with its namespace.
        let _ = self
            .namespace
            .with_pods(async |pods| pods.delete(&self.name, &DeleteParams::default()).await);
    }
}
