//! A copy of the rules that block a machine's traffic until its member has keys.
//!
//! systemd starts the network even if the member has crashed or timed out before it installed any
//! rule. The unit `gm-sidecar-firewall.service` then loads this copy with `nft` alone.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use gm_firewall::Rules;
use gm_firewall::layout::TableId;
use gm_firewall::nft::Script;

/// The file that the packaged units name.
pub const PACKAGED_PATH: &str = "/var/lib/gm-sidecar/boot.nft";

/// Writes `rules` to `path`, or removes that file if they block nothing.
pub fn save(path: &Path, rules: &Rules) {
    let result = if rules.plan.closed { write(path, rules) } else { remove(path) };
    if let Err(error) = result {
        let path = path.display();
        tracing::warn!(%path, %error, "cannot save the firewall rules for a failed start at boot");
    }
}

/// Removes the file at `path` if it has the rules of `member`.
pub fn forget(path: &Path, member: &str) -> io::Result<()> {
    match fs::read_to_string(path) {
        Ok(saved) if saved.starts_with(&first_line(member)) => remove(path),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// `create` fails if the table exists, so the copy never changes the rules of a running member.
fn first_line(member: &str) -> String {
    format!("create table {}\n", TableId::Firewall.name(member))
}

fn write(path: &Path, rules: &Rules) -> io::Result<()> {
    let member = &rules.firewall.member;
    let mut script = Script::default();
    script.create_table(&TableId::Firewall.name(member), &rules.build(TableId::Firewall));
    let text = first_line(member) + script.text();
    if fs::read(path).is_ok_and(|saved| saved == text.as_bytes()) {
        return Ok(());
    }
    if let Some(directory) = path.parent() {
        crate::create_private_dir(directory)?;
    }
    crate::replace_file(path, text.as_bytes()).map(drop)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
