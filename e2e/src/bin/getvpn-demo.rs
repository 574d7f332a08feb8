//! Demonstrates rekeying and key server failover with real processes. Run by `cargo xtask demo`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use crds::admin::request::RekeyRequest;
use e2e::rig::{Rig, example_path};
use runtime::shutdown::Shutdown;
use testbed::progress::Progress;
use testbed::{preflight, user_namespace};

/// The demo's traffic rate in packets per second.
const PACKET_RATE: u32 = 5_000;
/// The traffic rate used with small socket buffers, which would overflow at the full rate when the
/// machine is briefly busy.
const REDUCED_PACKET_RATE: u32 = 500;
/// The socket buffer size, in bytes, required for [`PACKET_RATE`].
const MIN_SOCKET_BUFFER_SIZE: u64 = 4 << 20;
/// The number of rekeys performed while traffic is flowing.
const REKEY_COUNT: u32 = 3;
/// The timeout for one step of the demo.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    let file = match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [] => example_path("quickstart.yaml"),
        [flag, file] if flag == "--file" => PathBuf::from(file),
        _ => {
            eprintln!("usage: getvpn-demo [--file FILE]");
            return ExitCode::from(2);
        }
    };
    // Entering a user namespace requires a single-threaded process, so do it before starting the
    // runtime.
    let outcome = preflight::become_root()
        .map_err(anyhow::Error::from)
        .and_then(|()| run_until_interrupted(file));
    user_namespace::destroy_if_unused();
    if matches!(outcome, Ok(false)) {
        eprintln!("error: the demo lost packets or captured unencrypted traffic: see the table");
    }
    e2e::program::exit_code(outcome)
}

#[tokio::main(worker_threads = 1)]
async fn run_until_interrupted(file: PathBuf) -> Result<bool> {
    let (_trigger, shutdown) = Shutdown::with_signal_handlers()?;
    let mut interrupted = shutdown.clone();
    tokio::spawn(async move {
        interrupted.wait().await;
        eprintln!("\ninterrupted: the lab will shut down after this step");
    });
    tokio::task::spawn_blocking(move || run(&file, &shutdown)).await?
}

/// Returns the traffic rate in packets per second. In a user namespace, `net.core.rmem_max` limits
/// the size of socket buffers.
fn packet_rate(rmem_max: Option<u64>) -> u32 {
    if user_namespace::is_in_lab_user_namespace()
        && rmem_max.is_none_or(|rmem_max| rmem_max < MIN_SOCKET_BUFFER_SIZE)
    {
        REDUCED_PACKET_RATE
    } else {
        PACKET_RATE
    }
}

fn run(file: &Path, shutdown: &Shutdown) -> Result<bool> {
    let rmem_max = std::fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap_or_default();
    let rate = packet_rate(rmem_max.trim().parse().ok());
    let check_interrupted = || -> Result<()> {
        ensure!(!shutdown.is_requested(), "interrupted");
        Ok(())
    };
    let mut progress = Progress::with_stderr_output();
    let mut rig = Rig::up_with_progress(file, "demo", None, &mut progress)?;
    check_interrupted()?;
    let members = rig.members();
    let [first, second, ..] = members.as_slice() else {
        bail!("the demo needs two members")
    };
    let (first, second) = (first.name.clone(), second.name.clone());
    let watch = rig.start_audit()?;

    progress.begin_step("ping every pair");
    let (replies, pairs) = rig.ping_all()?;
    progress.finish_step(&format!("{replies} of {pairs}"));
    check_interrupted()?;

    let registrations = rig.registrations()?;

    progress.begin_step(&format!("{REKEY_COUNT} rekeys under {rate} packets/s"));
    let traffic = rig.start_traffic(&first, &second, rate)?;
    for _ in 0..REKEY_COUNT {
        rig.rekey_and_wait(&RekeyRequest::default())?;
        check_interrupted()?;
    }
    let rekeys = traffic.stop()?;
    progress.finish_step("");

    progress.begin_step("kill the primary under traffic");
    let (primary, _) = rig.primary()?;
    let traffic = rig.start_traffic(&second, &first, rate)?;
    Rig::wait_for("traffic", STEP_TIMEOUT, || {
        Ok((traffic.received() > u64::from(rate)).then_some(()))
    })?;
    let killed = Instant::now();
    rig.kill(&primary)?;
    let (successor, _) =
        Rig::wait_for("another primary", STEP_TIMEOUT, || rig.primary().map(Some))?;
    let takeover = killed.elapsed();
    check_interrupted()?;
    rig.rekey_and_wait(&RekeyRequest::default())
        .context("the new primary failed to rekey")?;
    check_interrupted()?;
    rig.heal(&primary)?;
    let loss = traffic.stop()?;
    progress.finish_step(&format!("{primary} killed, {successor} took over"));
    let seconds = takeover.as_secs_f64();
    let rekeyed = format!("{REKEY_COUNT} times to a new key");
    let taken_over =
        format!("{successor} took over after {seconds:.1} s and rekeyed; {primary} is back");

    let reregistrations = rig.registrations()? - registrations;
    let audit = watch.finish()?;
    println!(
        "\n{:<22}{:>10}{:>8}{:>14}  note",
        "step", "sent", "lost", "longest gap"
    );
    for (step, report, note) in [
        ("rekey under traffic", rekeys, rekeyed),
        ("loss of the primary", loss, taken_over),
    ] {
        let (sent, lost, gap) = (report.sent, report.lost(), report.max_gap.as_millis());
        println!("{step:<22}{sent:>10}{lost:>8}{gap:>11} ms  {note}");
    }
    println!(
        "\nwire: {} packets of ESP, {} unencrypted packets of protected flows, {} IVs used twice, {} not captured",
        audit.esp_in_udp + audit.raw_esp,
        audit.clear_protected + audit.canary,
        audit.iv_reused,
        audit.capture_dropped
    );
    println!("members that had to register again: {reregistrations}");
    println!("pings answered: {replies} of {pairs}");
    progress.begin_step("lab down");
    drop(rig);
    progress.finish_step("");
    println!("total: {:.0} s", progress.elapsed().as_secs_f64());
    Ok(rekeys.lost() + loss.lost() == 0
        && audit.has_passed_audit()
        && replies == pairs
        && reregistrations == 0)
}
