//! The steps that need more than the test binaries: packages, a registry, other versions of `nft`.

use std::net::TcpListener;

use anyhow::Result;
use e2e_cluster::paths::ClusterPaths;

use super::Runner;
use crate::cluster::TempCluster;
use crate::nextest::{Ignored, Stage};
use crate::{debian, images, release, two_clusters};

/// The tests of a host's rules, which must pass with the `nft` that the host has.
const HOST_RULES: &str = "binary_id(gm-sidecar-member) & test(/^(requirements|kernel::tests::(.*::)?hosts)::/) \
    | binary_id(e2e::lab) & test(/^(netns_(directions|fail_close|gateway|nat|policy|sites)|generated_hosts)::/)";

impl Runner<'_> {
    /// Runs a host's rules with the `nft` of Debian 11 and 13, and ours beside the latter.
    pub(super) fn run_with_other_nft(&self) -> Result<()> {
        let cache = ClusterPaths::from_environment()?.cache;
        for (suite, name) in [("bullseye", "Debian 11"), ("trixie", "Debian 13")] {
            let directory = debian::unpack_nft(suite, &cache.join(format!("nft-{suite}")))?;
            let inherited = std::env::var_os("PATH").unwrap_or_default();
            let path = [directory.clone()].into_iter().chain(std::env::split_paths(&inherited));
            let stage = Stage::new(HOST_RULES).env("PATH", std::env::join_paths(path)?);
            self.nextest.run(&format!("hosts with the nft of {name}"), &stage)?;
            if suite == "trixie" {
                let stage = Stage::new(super::plan::BESIDE_NEWER_NFT).ignored(Ignored::Only);
                let stage = stage.env("GETVPN_NEWER_NFT", directory.join("nft"));
                self.nextest.run(&format!("pods beside the nft of {name}"), &stage)?;
            }
        }
        Ok(())
    }

    /// Creates two clusters of one node each. The tests route between them.
    pub(super) fn run_on_two_clusters(&self, name: &str) -> Result<()> {
        let mut options = vec!["install", "--applications"];
        let install = |cluster: &TempCluster| {
            let install = cluster.xtask(&options);
            // The second cluster gets the images of the first.
            options.push("--packed");
            self.run.check_command(&format!("install on {}", cluster.paths().name()), &install)
        };
        let stages =
            [(name, "links"), ("every command, four ways", "commands")].map(|(name, module)| {
                (name, Stage::new(&format!("binary_id(e2e::cluster) & test(/^{module}::/)")))
            });
        two_clusters::test(self.run, &self.nextest, install, stages)
    }

    /// Builds a release for a registry on the loopback address, and tests it on a cluster.
    pub(super) fn run_published(&self) -> Result<()> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
        let pack = || release::run(&release::Arguments::for_tests(&format!("{address}/project"))?);
        if !self.run.check_fn("pack a release", pack) {
            return Ok(());
        }
        let cluster = TempCluster::new("getvpn-published")?;
        cluster.remove_after(self.run, || {
            let is_up = self
                .run
                .check_command("create an empty cluster", &cluster.xtask(&["up"]))?
                && self.run.check_fn("load the test image", || images::load_tools(cluster.paths()));
            if !is_up {
                return Ok(());
            }
            let stage = Stage::new("binary_id(e2e::cluster) & test(/^published::/)")
                .env("GETVPN_RELEASE_FILES", std::path::absolute(release::output_dir())?)
                .env("GETVPN_REGISTRY", &address);
            self.nextest.run("install from a registry", &cluster.configure_stage(stage))
        })
    }
}
