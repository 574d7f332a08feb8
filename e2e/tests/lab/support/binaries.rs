//! Locates and runs the getvpn binaries.

use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) fn program(name: &str) -> PathBuf {
    let running = std::env::current_exe().expect("the path of the test binary");
    let beside = running
        .parent()
        .and_then(Path::parent)
        .expect("target directory")
        .join(name);
    std::env::var_os("GETVPN_BIN_DIR")
        .map_or(beside, |directory| PathBuf::from(directory).join(name))
}

/// Runs `command`. Returns its exit code and its stdout followed by its stderr.
pub(crate) fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().expect("runs");
    let text = [output.stdout, output.stderr]
        .map(|octets| String::from_utf8_lossy(&octets).into_owned())
        .concat();
    println!("{text}");
    (output.status.code().unwrap_or(-1), text)
}
