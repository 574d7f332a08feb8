//! Runs the Kubernetes examples as a user would and captures their traffic. Used by
//! `cargo xtask cluster quickstart` and by tests.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use testbed::progress::Progress;

use super::{
    Cluster, ClusterCapture, NODES, OPERATOR_NAMESPACE, PacketCounts, TOOLS_IMAGE, parse_pod_ip,
};

const TIMEOUT: Duration = Duration::from_secs(400);
/// The number of responses that the client must receive before a capture ends.
const RESPONSES_PER_CAPTURE: usize = 5;

/// An application in `examples/kubernetes`.
pub struct Example {
    directory: &'static str,
    /// The namespace, kind and name of each workload. The first is the client and the second is the
    /// server. The client logs the name of each server pod that responds.
    workloads: &'static [[&'static str; 3]],
}

/// The tutorial's application, which starts out unencrypted.
pub const SHOP: Example = Example {
    directory: "shop",
    workloads: &[
        ["front", "deployment", "web"],
        ["shop", "deployment", "api"],
        ["data", "statefulset", "db"],
    ],
};

/// An example application whose manifests include a GetVpnGroup.
pub const EXAMPLE_WITH_GROUP: Example = Example {
    directory: "quickstart",
    workloads: &[
        ["getvpn-quickstart", "deployment", "client"],
        ["getvpn-quickstart", "deployment", "server"],
    ],
};

/// An example application prepared for the test cluster.
pub struct Quickstart<'a> {
    cluster: &'a Cluster,
    workloads: &'static [[&'static str; 3]],
    overlay: tempfile::TempDir,
}

/// Counts of the packets between the application's pods before and after `protect`.
#[derive(Debug)]
pub struct ProtectReport {
    pub before: PacketCounts,
    pub after: PacketCounts,
}

impl<'a> Quickstart<'a> {
    /// Creates a Kustomize overlay that switches the example to a local image, because the test
    /// cluster cannot pull images.
    pub fn prepare(
        cluster: &'a Cluster,
        Example { directory, workloads }: Example,
    ) -> Result<Self> {
        let example =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/kubernetes").join(directory);
        let directory = tempfile::tempdir()?;
        let base = directory.path().join("base");
        std::fs::create_dir(&base)?;
        let files = std::fs::read_dir(&example)
            .with_context(|| format!("cannot read {}", example.display()))?;
        for file in files {
            let file = file?;
            std::fs::copy(file.path(), base.join(file.file_name()))?;
        }
        let (image, tag) = TOOLS_IMAGE.split_once(':').context("the image has no tag")?;
        let text = format!(
            "resources: [base]\nsortOptions: {{ order: fifo }}\nimages:\n- {{ name: busybox, newName: {image}, newTag: {tag} }}\n"
        );
        std::fs::write(directory.path().join("kustomization.yaml"), text)?;
        Ok(Self { cluster, workloads, overlay: directory })
    }

    /// Applies the example, and encrypts its namespaces with the plugin at `plugin`.
    pub fn protect(&self, plugin: &Path, progress: &mut Progress) -> Result<ProtectReport> {
        progress.begin_step("start an application in three namespaces, and capture its traffic");
        self.apply()?;
        let before = self.capture()?;
        progress.finish_step("");

        let mut arguments = vec!["protect", "namespace"];
        arguments.extend(self.workloads.iter().map(|[namespace, ..]| namespace));
        arguments.push("--hold-seconds=5");
        progress.begin_step(&format!("kubectl getvpn {}", arguments.join(" ")));
        let started = Instant::now();
        let kubeconfig = self.cluster.paths.kubeconfig();
        processes::run(Command::new(plugin).env("KUBECONFIG", kubeconfig).args(arguments))?;
        progress.finish_step(&format!("{:.1} s", started.elapsed().as_secs_f64()));

        progress.begin_step("capture its traffic again");
        let after = self.capture()?;
        Cluster::wait_for("the group's status", TIMEOUT, || {
            let status = &self.cluster.json(&[
                "-n",
                OPERATOR_NAMESPACE,
                "getvpngroup",
                "cluster",
            ])?["status"];
            let summaries = ["keyServers", "members"].map(|it| &status[it]["summary"]);
            ensure!(summaries == ["3/3", "4/4"], "{summaries:?}");
            Ok(Some(()))
        })?;
        progress.finish_step("");
        Ok(ProtectReport { before, after })
    }

    /// Writes a report once all members have reported, and returns what the plugin printed.
    pub fn write_report(&self, plugin: &Path, file: &Path) -> Result<String> {
        let run = |arguments: &[&str]| {
            processes::run(
                Command::new(plugin)
                    .env("KUBECONFIG", self.cluster.paths.kubeconfig())
                    .args(arguments),
            )
        };
        for [namespace, ..] in self.workloads {
            Cluster::wait_for("the members' counts", TIMEOUT, || {
                let edges: serde_json::Value =
                    serde_json::from_str(&run(&["edges", "-ojson", "-n", namespace])?)?;
                ensure!(edges["passed"] == true && edges["bytes"]["encrypted"] != 0, "{edges}");
                Ok(Some(()))
            })?;
        }
        for [namespace, ..] in self.workloads {
            run(&["report", "--check=members", "-n", namespace])?;
        }
        Ok(run(&["report", "-o", &file.display().to_string()])?)
    }

    /// Applies the example, and waits for its pods.
    pub fn apply(&self) -> Result<()> {
        let overlay = self.overlay.path().display().to_string();
        self.cluster.kubectl(&["apply", "-k", &overlay])?;
        for [namespace, kind, name] in self.workloads {
            self.cluster.wait_for_rollout(namespace, &format!("{kind}/{name}"), TIMEOUT)?;
        }
        Ok(())
    }

    /// Counts the packets between the example's pods while its client receives some responses.
    pub fn capture(&self) -> Result<PacketCounts> {
        let cluster = self.cluster;
        let watch = ClusterCapture::start(cluster, &*NODES)?;
        for [namespace, _, name] in self.workloads {
            let label = format!("app.kubernetes.io/name={name}");
            for pod in cluster.items(&["-n", namespace, "pods", "-l", &label])? {
                watch.add_members([parse_pod_ip(&pod)?]);
            }
        }
        let [[namespace, kind, client], [.., server]] = self
            .workloads
            .first_chunk()
            .context("the example needs a client and a server workload")?;
        let responses = || -> Result<usize> {
            let log = cluster.kubectl(&[
                "-n",
                namespace,
                "logs",
                &format!("{kind}/{client}"),
                "-c",
                client,
            ])?;
            Ok(log.lines().filter(|line| line.starts_with(server)).count())
        };
        let before = responses()?;
        Cluster::wait_for("responses", TIMEOUT, || {
            Ok((responses()? >= before + RESPONSES_PER_CAPTURE).then_some(()))
        })?;
        watch.finish()
    }

    /// Deletes the example's resources and waits until they are gone.
    pub fn delete(&self) -> Result<()> {
        let overlay = self.overlay.path().display().to_string();
        self.cluster
            .kubectl(&["delete", "-k", &overlay, "--ignore-not-found", "--timeout=400s"])
            .map(drop)
    }
}
