//! Records the hardware and software versions of a benchmark run.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use runtime::shutdown::Shutdown;

use super::child::run;

/// The timeout for a command that prints system information.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The hardware and software environment needed to interpret benchmark results.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// The start time of the run in RFC 3339 format (UTC).
    pub date: String,
    /// The getvpn Git commit, with `-dirty` appended if there are uncommitted changes.
    pub commit: String,
    /// The CPU model name.
    pub cpu_model: String,
    /// The number of CPUs available to this process.
    pub cpu_count: usize,
    /// Name and version of the kernel.
    pub kernel: String,
    /// Version of `iperf3`.
    pub iperf3: String,
    /// The version of the Rust compiler used for the getvpn binaries.
    pub rustc: String,
}

impl Machine {
    /// Collects information about this machine. Values that cannot be determined are set to
    /// `unknown`.
    pub fn detect(shutdown: &Shutdown) -> Result<Self> {
        super::child::check_interrupted(shutdown)?;
        let command_output = |program: &str, arguments: &str| {
            let mut command = Command::new(program);
            let source = Path::new(env!("CARGO_MANIFEST_DIR"));
            command.args(arguments.split(' ')).current_dir(source);
            let command_output = run(&mut command, COMMAND_TIMEOUT, shutdown).unwrap_or_default();
            let line = command_output.lines().next().unwrap_or_default().trim();
            if line.is_empty() { "unknown" } else { line }.to_owned()
        };
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        Ok(Self {
            date: command_output("date", "-u +%Y-%m-%dT%H:%M:%SZ"),
            commit: command_output("git", "describe --always --dirty --abbrev=12 --exclude *"),
            cpu_model: parse_cpu_model(&cpuinfo).unwrap_or_else(|| "unknown".to_owned()),
            cpu_count: std::thread::available_parallelism().map_or(1, usize::from),
            kernel: command_output("uname", "-sr"),
            iperf3: command_output("iperf3", "--version"),
            rustc: command_output("rustc", "--version"),
        })
    }
}

/// Extracts the CPU model name from the contents of `/proc/cpuinfo`.
fn parse_cpu_model(cpuinfo: &str) -> Option<String> {
    cpuinfo.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == "model name").then(|| value.trim().to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_model_from_cpuinfo() {
        let text = "processor\t: 0\nmodel name\t: A Processor @ 2.0GHz\nflags\t: aes\n";
        assert_eq!(parse_cpu_model(text).as_deref(), Some("A Processor @ 2.0GHz"));
        assert_eq!(parse_cpu_model("processor\t: 0\n"), None);
    }
}
