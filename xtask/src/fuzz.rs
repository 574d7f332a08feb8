//! `cargo xtask fuzz`: runs the fuzz targets with libFuzzer, starting from their saved corpora.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Result, bail, ensure};

use crate::{programs, root, target_directory, workspace};

const TARGETS: [&str; 8] =
    ["gikev2", "gdoi", "member", "raft", "certificate", "admission", "manifest", "ios"];

/// Options of `cargo xtask fuzz`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Targets to run in parallel
    #[arg(value_parser = TARGETS, default_values = TARGETS)]
    targets: Vec<String>,
    /// How long to run
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    minutes: u16,
    /// Minimize the corpora, and save them in e2e/fuzz/corpus for the ordinary tests
    #[arg(long)]
    save: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    programs::require(&["c++", "tar"], "apt-get install g++")?;
    let mut build = workspace::cargo();
    build.args("build --workspace --locked --bin getvpn-fuzz --features fuzz/libfuzzer".split(' '));
    build.env("RUSTC_WORKSPACE_WRAPPER", root().join("e2e/fuzz/instrument.sh"));
    programs::run_in_foreground(&mut build, "cannot build the fuzzer")?;
    let passed = std::thread::scope(|scope| {
        let run = |name| {
            run_target(name, arguments).inspect_err(|error| eprintln!("{name}: {error:#}")).is_ok()
        };
        let threads: Vec<_> =
            arguments.targets.iter().map(|name| scope.spawn(move || run(name))).collect();
        threads.into_iter().all(|thread| thread.join().unwrap_or(false))
    });
    ensure!(passed, "a fuzz target failed");
    Ok(())
}

fn run_target(name: &str, arguments: &Arguments) -> Result<()> {
    let directory = target_directory().join("fuzz").join(name);
    let [corpus, minimized, log, failure] =
        ["corpus", "minimized", "log", "failure"].map(|it| directory.join(it));
    let archive = root().join(format!("e2e/fuzz/corpus/{name}.tar.gz"));
    fs::create_dir_all(&corpus)?;
    if archive.exists() {
        processes::run(Command::new("tar").arg("-xzf").arg(&archive).current_dir(&corpus))?;
    }
    let program = workspace::dev_bin_dir().join("getvpn-fuzz");
    let fuzzer = || {
        let mut command = Command::new(&program);
        command.current_dir(&directory).env("GETVPN_FUZZ_TARGET", name).args([
            "-max_len=8192",
            "-timeout=60",
            "-exact_artifact_path=failure",
        ]);
        command
    };
    let time = format!("-max_total_time={}", u32::from(arguments.minutes) * 60);
    // Prefer fast inputs, so that key exchanges and signatures do not take all the time.
    let status = fuzzer()
        .args([&time, "-entropic_scale_per_exec_time=1"])
        .arg(&corpus)
        .env("GETVPN_FUZZ_SEEDS", &corpus)
        .stderr(File::create(&log)?)
        .status()?;
    if !status.success() {
        bail!(
            "see {}\n  repeat: GETVPN_FUZZ_TARGET={name} {} {}",
            log.display(),
            program.display(),
            failure.display()
        );
    }
    let log = fs::read(log)?;
    println!(
        "{name:12}{}",
        String::from_utf8_lossy(&log)
            .lines()
            .rfind(|line| line.contains("DONE"))
            .unwrap_or_default()
    );
    if arguments.save {
        fs::create_dir_all(&minimized)?;
        processes::run(
            fuzzer().args(["-set_cover_merge=1", "-use_counters=0"]).args([&minimized, &corpus]),
        )?;
        processes::run(
            Command::new("tar")
                .args("--sort=name --mtime=@0 --numeric-owner -czf".split(' '))
                .arg(archive)
                .arg(".")
                .current_dir(&minimized),
        )?;
        fs::remove_dir_all(minimized)?;
    }
    Ok(())
}
