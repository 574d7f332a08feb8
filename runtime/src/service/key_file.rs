//! Checks the file permissions of private keys.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::standard_output::shell_quote;

/// The mode bit that makes a file world-readable.
const WORLD_READABLE_MODE_BIT: u32 = 0o004;

/// Returns a warning with a suggested fix if the key in `file` is world-readable.
pub fn build_world_readable_warning(file: &Path) -> Option<String> {
    let mode = std::fs::metadata(file).ok()?.permissions().mode();
    (mode & WORLD_READABLE_MODE_BIT != 0).then(|| {
        let quoted = shell_quote(file);
        let file = file.display();
        format!("{file}: this key file is world-readable; run `chmod 600 {quoted}`")
    })
}
