//! Locates and runs the getvpn binaries.

use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) fn binary_path(name: &str) -> PathBuf {
    let test_binary = std::env::current_exe().expect("the path of the test binary");
    let default_path =
        test_binary.parent().and_then(Path::parent).expect("target directory").join(name);
    std::env::var_os("GETVPN_BIN_DIR")
        .map_or(default_path, |directory| PathBuf::from(directory).join(name))
}

/// Runs `command`. Returns its exit code and its stdout followed by its stderr.
pub(crate) fn run(command: &mut Command) -> (i32, String) {
    let output = command.output().expect("runs");
    let text = [output.stdout, output.stderr]
        .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
        .concat();
    println!("{text}");
    (output.status.code().unwrap_or(-1), text)
}
