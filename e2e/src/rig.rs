//! Starts labs from the examples.

pub mod resources;

use std::path::{Path, PathBuf};

use anyhow::Result;
pub use testbed::rig::{AuditCapture, Rig};

/// Returns the path of the file `name` in `examples/`.
pub fn example_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name)
}

/// Starts a lab from an example, with all durations multiplied by `scale`.
pub fn up_scaled(file: &str, name: &str, members: Option<u16>, scale: &str) -> Result<Rig> {
    let text = std::fs::read_to_string(example_path(file))?;
    let annotated = text.replacen(
            "kind: GetVpnGroup\nmetadata:\n",
            &format!("kind: GetVpnGroup\nmetadata:\n  annotations:\n    lab.getvpn.dev/time-scale: \"{scale}\"\n"),
            1,
        );
    Rig::up_from_yaml(&annotated, name, members)
}
