//! The `lab demo` command: rekeys and a key server failover under traffic.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use crds::admin::request::RekeyRequest;
use testbed::error::LabError;
use testbed::interrupt::{fail_if_interrupted, install_signal_handlers};
use testbed::progress::Progress;
use testbed::rig::Rig;
use testbed::{preflight, user_namespace};

use crate::command::exit_code_for_checks;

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

pub(super) fn run(files: Vec<PathBuf>) -> Result<ExitCode, LabError> {
    // Entering a user namespace requires a single-threaded process.
    preflight::become_root()?;
    install_signal_handlers()?;
    let passed = run_steps(files).map_err(|error| {
        error.downcast().unwrap_or_else(|error| LabError::Demo(format!("{error:#}")))
    })?;
    if !passed {
        runtime::print_error!(
            "error: the demo lost packets or captured unencrypted traffic: see the table"
        );
    }
    Ok(exit_code_for_checks(passed))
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

fn run_steps(files: Vec<PathBuf>) -> Result<bool> {
    let rmem_max = std::fs::read_to_string("/proc/sys/net/core/rmem_max").unwrap_or_default();
    let rate = packet_rate(rmem_max.trim().parse().ok());
    let mut progress = Progress::with_stderr_output();
    let mut rig = Rig::up_with_progress(files, "demo", None, &mut progress)?;
    fail_if_interrupted()?;
    let members = rig.members();
    let [first, second, ..] = members.as_slice() else { bail!("the demo needs two members") };
    let first = first.name.clone();
    let second = second.name.clone();
    let watch = rig.start_audit()?;

    progress.begin_step("ping every pair");
    let (replies, pairs) = rig.ping_all()?;
    progress.finish_step(&format!("{replies} of {pairs}"));
    fail_if_interrupted()?;

    let registrations = rig.registrations()?;

    progress.begin_step(&format!("{REKEY_COUNT} rekeys under {rate} packets/s"));
    let traffic = rig.start_traffic(&first, &second, rate)?;
    for _ in 0..REKEY_COUNT {
        rig.rekey_and_wait(&RekeyRequest::default())?;
        fail_if_interrupted()?;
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
    fail_if_interrupted()?;
    rig.rekey_and_wait(&RekeyRequest::default()).context("the new primary failed to rekey")?;
    fail_if_interrupted()?;
    rig.heal(&primary)?;
    let loss = traffic.stop()?;
    progress.finish_step(&format!("{primary} killed, {successor} took over"));
    let seconds = takeover.as_secs_f64();
    let rekeyed = format!("{REKEY_COUNT} times to a new key");
    let taken_over =
        format!("{successor} took over after {seconds:.1} s and rekeyed; {primary} is back");

    let reregistrations = rig.registrations()? - registrations;
    let audit = watch.finish()?;
    try_println!("\n{:<22}{:>10}{:>8}{:>14}  note", "step", "sent", "lost", "longest gap");
    for (step, report, note) in
        [("rekey under traffic", rekeys, rekeyed), ("loss of the primary", loss, taken_over)]
    {
        let sent = report.sent;
        let lost = report.lost();
        let gap = report.max_gap.as_millis();
        try_println!("{step:<22}{sent:>10}{lost:>8}{gap:>11} ms  {note}");
    }
    try_println!(
        "\nwire: {} packets of ESP, {} unencrypted packets of protected flows, {} IVs used twice, {} not captured",
        audit.esp_in_udp + audit.raw_esp,
        audit.clear_protected + audit.canary,
        audit.iv_reused,
        audit.capture_dropped
    );
    try_println!("members that had to register again: {reregistrations}");
    try_println!("pings answered: {replies} of {pairs}");
    progress.begin_step("lab down");
    drop(rig);
    progress.finish_step("");
    try_println!("total: {:.0} s", progress.elapsed().as_secs_f64());
    Ok(rekeys.lost() + loss.lost() == 0
        && audit.has_passed_audit()
        && replies == pairs
        && reregistrations == 0)
}
