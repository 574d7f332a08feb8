//! Programs that are run to their end.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::{Error, kill_tree};

/// Between two looks at a program that may be stopped.
const PAUSE: Duration = Duration::from_millis(10);
/// Lines of what a program said that are part of an error.
const LINES: usize = 20;

/// A command that runs `program` in a network namespace. `ip` becomes the program, so that the process is its own.
pub fn inside(namespace: &str, program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(program);
    // The PATH of users other than root lacks the directory of `nft`.
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|directory| directory == Path::new("/usr/sbin")) {
        path.push(":/usr/sbin:/sbin");
        command.env("PATH", path);
    }
    command
}

/// Runs a program; answers what it wrote to its standard output.
pub fn run(command: &mut Command) -> Result<String, Error> {
    run_with_input(command, "")
}

/// Runs a program that reads `input`; answers what it wrote to its standard output.
pub fn run_with_input(command: &mut Command, input: &str) -> Result<String, Error> {
    let input = input.to_owned();
    finish(command, input, |child| child.wait().map(Ok))
}

/// Runs a program for as long as `stop` has no reason against it. Then it ends with all that it started. It has a process
/// group of its own: Ctrl-C on the terminal reaches only whoever runs it.
pub fn run_while(
    command: &mut Command,
    mut stop: impl FnMut() -> Option<String>,
) -> Result<String, Error> {
    command.process_group(0);
    finish(command, String::new(), |child| {
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(Ok(status));
            }
            if let Some(reason) = stop() {
                kill_tree(child.id());
                child.wait()?;
                return Ok(Err(reason));
            }
            std::thread::sleep(PAUSE);
        }
    })
}

/// `wait` answers how the program ended, or why it was stopped.
fn finish(
    command: &mut Command,
    input: String,
    wait: impl FnOnce(&mut Child) -> std::io::Result<Result<ExitStatus, String>>,
) -> Result<String, Error> {
    let name = shown(command);
    let cannot_start = |source| Error::Start {
        command: name.clone(),
        source,
    };
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(cannot_start)?;
    // On threads of their own, so that no pipe fills up while another one is waited for.
    let pipe = child.stdin.take();
    std::thread::spawn(move || {
        // A program that ended early closes the pipe; its own message says why.
        pipe.map(|mut pipe| pipe.write_all(input.as_bytes()))
    });
    let [output, errors] = [
        child.stdout.take().map(read_all),
        child.stderr.take().map(read_all),
    ];
    let ended = wait(&mut child).map_err(cannot_start)?;
    let status = ended.map_err(|reason| Error::Stopped {
        command: name.clone(),
        reason,
    })?;
    let [output, errors] = [output, errors].map(|reader| {
        let text = reader.and_then(|reader| reader.join().ok());
        text.unwrap_or_default()
    });
    if status.success() {
        return Ok(output);
    }
    let said = if errors.trim().is_empty() {
        output
    } else {
        errors
    };
    Err(Error::Failed {
        command: name,
        message: format!("{status}: {}", tail(&said, LINES)),
    })
}

fn read_all(mut from: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut octets = Vec::new();
        // What was read before an error is still worth showing.
        let _ = from.read_to_end(&mut octets);
        String::from_utf8_lossy(&octets).into_owned()
    })
}

/// The program's file on the search path, or in the places of system programs.
pub fn find(program: &str) -> Option<PathBuf> {
    const SYSTEM: [&str; 6] = [
        "/usr/local/go/bin",
        "/usr/local/sbin",
        "/usr/sbin",
        "/sbin",
        "/usr/bin",
        "/bin",
    ];
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(SYSTEM.map(PathBuf::from))
        .map(|directory| directory.join(program))
        .find(|file| file.is_file())
}

/// The last lines of a text.
pub fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.trim_end().lines().collect();
    all.get(all.len().saturating_sub(lines)..)
        .unwrap_or_default()
        .join("\n")
}

/// The last lines of a file, empty when it cannot be read.
pub fn tail_of(file: &Path, lines: usize) -> String {
    tail(&std::fs::read_to_string(file).unwrap_or_default(), lines)
}

/// The command as one would type it.
pub fn shown(command: &Command) -> String {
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
    fn what_a_program_says_is_answered_and_its_failure_is_told() {
        assert_eq!(run(&mut shell("echo done")).expect("a shell"), "done\n");
        let answer = run_with_input(&mut shell("tr a b"), "aha").expect("it reads");
        assert_eq!(answer, "bhb");
        let error = run(&mut shell("echo why >&2; exit 3")).expect_err("3");
        assert!(error.to_string().contains("why"), "{error}");
    }

    #[test]
    fn a_program_that_is_stopped_ends_with_all_that_it_started() {
        let begun = Instant::now();
        // The readers end only when the sleeper, which holds the output too, is gone.
        let late = || (begun.elapsed() > Duration::from_millis(50)).then(|| "late".to_owned());
        let error = run_while(&mut shell("sleep 600 & wait"), late).expect_err("too long");
        assert!(error.to_string().contains("late"), "{error}");
        assert!(begun.elapsed() < Duration::from_secs(60));
    }
}
