//! The quickstart on the running cluster: what `cargo xtask cluster quickstart` ends with.

use std::process::ExitCode;

use anyhow::Result;
use e2e::cluster::Cluster;
use e2e::cluster::quickstart::{NAMESPACE, Quickstart};
use testbed::progress::Progress;

fn main() -> ExitCode {
    let outcome = run();
    if matches!(outcome, Ok(false)) {
        eprintln!("error: packets between members were seen unencrypted");
    }
    e2e::program::exit_code(outcome)
}

fn run() -> Result<bool> {
    let cluster = Cluster::running()?;
    let report = Quickstart::prepare(&cluster)?.run(&mut Progress::visible())?;
    println!(
        "\nfrom apply to the first encrypted packet: {:.1} s\non the bridges of the nodes, between the members: {} packets of ESP, {} unencrypted\n",
        report.to_first_encrypted.as_secs_f64(),
        report.seen.esp,
        report.seen.clear
    );
    for example in &report.seen.examples {
        println!("unencrypted: {example}");
    }
    let resources = "getvpngroups,securityassociations,groupmembers,pods";
    print!("{}", cluster.kubectl(&["-n", NAMESPACE, "get", resources])?);
    println!(
        "\nIt keeps running. Look around:\n\n  eval \"$(cargo xtask cluster env)\"\n  kubectl -n {NAMESPACE} describe getvpngroup quickstart\n  kubectl getvpn status quickstart -n {NAMESPACE}\n  kubectl -n {NAMESPACE} logs deploy/client -c client -f\n\nDelete it with `kubectl delete namespace {NAMESPACE}`; end the cluster with `cargo xtask cluster down`."
    );
    Ok(report.seen.clear == 0)
}
