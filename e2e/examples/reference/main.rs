//! Generates the reference pages for events, metrics, command lines, configuration files and the
//! admin API from their definitions in the code.

mod cisco;
mod command_line;
mod messages;
mod metrics;
mod schemas;

use std::fs;
use std::path::Path;

fn main() -> anyhow::Result<()> {
    // Use the plain release version, because the pages document the release.
    runtime::version::set(Some(env!("CARGO_PKG_VERSION")), None);
    let reference = Path::new("docs/reference");
    fs::write(reference.join("metrics.md"), metrics::page()?)?;
    fs::write(reference.join("messages.md"), messages::page())?;
    fs::write(reference.join("cisco-commands.md"), cisco::page())?;
    for (name, page) in schemas::pages() {
        fs::write(reference.join(name), page)?;
    }
    for (name, command) in command_line::binaries() {
        let page = command_line::page(command);
        fs::write(reference.join(format!("cli-{name}.md")), page)?;
    }
    Ok(())
}
