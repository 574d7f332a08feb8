//! Runs tests on two clusters whose pod networks differ.

use anyhow::Result;

use crate::cluster::TempCluster;
use crate::nextest::{Nextest, Stage};
use crate::stage::TestRun;

/// `install` returns whether it has succeeded.
pub(crate) fn test<'a>(
    run: &TestRun,
    nextest: &Nextest<'_>,
    mut install: impl FnMut(&TempCluster) -> Result<bool>,
    stages: impl IntoIterator<Item = (&'a str, Stage)>,
) -> Result<()> {
    let mut start = |cluster: &TempCluster, options: &[&str]| {
        let up = cluster.xtask(&[&["up", "--like=production", "--nodes=1"], options].concat());
        anyhow::Ok(
            run.check_command(&format!("create {}", cluster.paths().name()), &up)?
                && install(cluster)?,
        )
    };
    let west = TempCluster::new("getvpn-west")?;
    let east = TempCluster::new("getvpn-east")?;
    let test = || {
        let apart = ["--first-node=2", "--pod-network=10.245.0.0/16"];
        let are_up = start(&west, &[])? && start(&east, &apart)?;
        stages.into_iter().try_for_each(|(name, stage)| {
            let stage = stage
                .env("GETVPN_OTHER_CLUSTER_DIR", &east.paths().state)
                .env("NEXTEST_SUCCESS_OUTPUT", "final");
            if are_up {
                nextest.run(name, &west.configure_stage(stage))
            } else {
                nextest.skip(&stage, "the clusters did not start")
            }
        })
    };
    west.remove_after(run, || east.remove_after(run, test))
}
