//! Runs the quickstart on the running cluster. This is the last step of
//! `cargo xtask cluster quickstart`.

use std::process::ExitCode;

use anyhow::Result;
use e2e::cluster::Cluster;
use e2e::cluster::quickstart::{Quickstart, SHOP};
use testbed::progress::Progress;

fn main() -> ExitCode {
    let outcome = run();
    if matches!(outcome, Ok(false)) {
        eprintln!("error: captured unencrypted packets between members");
    }
    e2e::program::exit_code(outcome)
}

fn run() -> Result<bool> {
    let cluster = Cluster::connect()?;
    let plugin = e2e::program::bin_dir(None)?.join("kubectl-getvpn");
    let quickstart = Quickstart::prepare(&cluster, SHOP)?;
    let report = quickstart.protect(&plugin, &mut Progress::with_stderr_output())?;
    println!("\npackets between its pods   encrypted   unencrypted");
    for (phase, counts) in [("before", &report.before), ("after", &report.after)] {
        println!("{phase:<24} {:>11} {:>13}", counts.esp, counts.plaintext);
    }
    for example in &report.after.examples {
        println!("unencrypted: {example}");
    }
    print!("\n{}", quickstart.write_report(&plugin, &plugin.with_file_name("report.html"))?);
    println!(
        "\nThe application is still running. To explore it:\n\n  eval \"$(cargo xtask cluster env)\"\n  kubectl getvpn edges -A\n  kubectl getvpn status -n shop\n  kubectl getvpn connectivity-test -n shop\n  kubectl -n front logs deployment/web -f\n\n`cargo xtask cluster down` removes the cluster."
    );
    Ok(report.after.plaintext == 0)
}
