//! Helpers for running commands to completion.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::{Error, kill_tree};

/// Interval at which a cancellable command is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Number of output lines included in an error.
const ERROR_TAIL_LINES: usize = 20;

/// Builds a command that runs `program` in a network namespace. `ip netns exec` does not fork, so
/// the program keeps the spawned PID.
pub fn build_netns_command(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(program);
    // Add the sbin directories to PATH, so that `nft` is found. Non-root users usually do not have
    // them in PATH.
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|directory| directory == Path::new("/usr/sbin")) {
        path.push(":/usr/sbin:/sbin");
        command.env("PATH", path);
    }
    command
}

/// Runs a command and returns its stdout.
pub fn run(command: &mut Command) -> Result<String, Error> {
    run_with_input(command, "")
}

/// Runs a command with `input` on stdin and returns its stdout.
pub fn run_with_input(command: &mut Command, input: &str) -> Result<String, Error> {
    let input = input.to_owned();
    run_and_capture(command, input, |child| child.wait().map(Ok))
}

/// Runs a cancellable command.
///
/// Calls the `stop` callback periodically. If the callback returns `Some(reason)`, kills the
/// command and all its descendants.
///
/// The command runs in its own process group, so it does not receive Ctrl-C.
pub fn run_cancellable(
    command: &mut Command,
    mut stop: impl FnMut() -> Option<String>,
) -> Result<String, Error> {
    command.process_group(0);
    run_and_capture(command, String::new(), |child| {
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Ok(status));
            }
            if let Some(reason) = stop() {
                kill_tree(child.id());
                child.wait()?;
                return Ok(Err(reason));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    })
}

/// Runs a command and captures its output.
///
/// The `wait` callback blocks until the child process ends. It returns the exit status or a
/// cancellation reason.
fn run_and_capture(
    command: &mut Command,
    input: String,
    wait: impl FnOnce(&mut Child) -> std::io::Result<Result<ExitStatus, String>>,
) -> Result<String, Error> {
    let name = format_command(command);
    let cannot_start = |source| Error::Start { command: name.clone(), source };
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(cannot_start)?;
    // Use separate threads for stdin, stdout and stderr, so that a full pipe cannot cause a
    // deadlock.
    let pipe = child.stdin.take();
    std::thread::spawn(move || {
        // Ignore errors when writing to stdin. If the child exited early, its exit status and
        // output explain why.
        pipe.map(|mut pipe| pipe.write_all(input.as_bytes()))
    });
    let [output, errors] =
        [child.stdout.take().map(spawn_reader), child.stderr.take().map(spawn_reader)];
    let outcome = wait(&mut child).map_err(cannot_start)?;
    let status = outcome.map_err(|reason| Error::Stopped { command: name.clone(), reason })?;
    let [output, errors] = [output, errors].map(|reader| {
        let text = reader.and_then(|reader| reader.join().ok());
        text.unwrap_or_default()
    });
    if status.success() {
        return Ok(output);
    }
    let diagnostics = if errors.trim().is_empty() { output } else { errors };
    Err(Error::Failed {
        command: name,
        message: format!("{status}: {}", last_lines(&diagnostics, ERROR_TAIL_LINES)),
    })
}

fn spawn_reader(mut reader: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // Keep the partial output if the read fails.
        let _ = reader.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Looks up an executable in `PATH`, then in the standard system directories.
pub fn find_executable(program: &str) -> Option<PathBuf> {
    const SYSTEM_DIRECTORIES: [&str; 6] =
        ["/usr/local/go/bin", "/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin", "/bin"];
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(SYSTEM_DIRECTORIES.map(PathBuf::from))
        .map(|directory| directory.join(program))
        .find(|file| file.is_file())
}

/// Returns the end of `text`, limited to the given number of lines.
pub fn last_lines(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.trim_end().lines().collect();
    all.get(all.len().saturating_sub(lines)..).unwrap_or_default().join("\n")
}

/// Returns the last lines of a file, or an empty string if the file cannot be read.
pub fn tail_file(file: &Path, lines: usize) -> String {
    last_lines(&std::fs::read_to_string(file).unwrap_or_default(), lines)
}

/// Formats a command as a space-separated command line.
pub fn format_command(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(OsStr::to_string_lossy).collect();
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn returns_stdout_and_reports_stderr_on_failure() {
        assert_eq!(run(&mut shell("echo done")).expect("a shell"), "done\n");
        let output = run_with_input(&mut shell("tr a b"), "aha").expect("tr should succeed");
        assert_eq!(output, "bhb");
        let error = run(&mut shell("echo why >&2; exit 3")).expect_err("3");
        assert!(error.to_string().contains("why"), "{error}");
    }

    #[test]
    fn cancellation_kills_whole_process_tree() {
        let start = Instant::now();
        // The background `sleep` inherits the output pipes, so the reader threads finish only if it
        // is killed too.
        let marker = std::env::temp_dir().join(format!("getvpn-forked-{}", std::process::id()));
        let mut command = shell(r#"sleep 600 & : > "$MARKER"; wait"#);
        let late = || std::fs::remove_file(&marker).is_ok().then(|| "late".to_owned());
        let error = run_cancellable(command.env("MARKER", &marker), late)
            .expect_err("the command should be cancelled");
        assert!(error.to_string().contains("late"), "{error}");
        assert!(start.elapsed() < Duration::from_secs(60));
    }
}
