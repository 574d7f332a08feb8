//! Writes the CRD manifests to `crds/generated/` and the reference page to
//! `docs/reference/crds.md`, relative to the working directory.

use std::path::Path;

fn main() -> std::io::Result<()> {
    let manifests = Path::new("crds/generated");
    let reference = Path::new("docs/reference");
    for (name, yaml) in crds::generate() {
        std::fs::write(manifests.join(name), yaml)?;
    }
    std::fs::write(reference.join("crds.md"), crds::reference_markdown())
}
