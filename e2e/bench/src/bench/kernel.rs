//! Sets up the kernel's IPsec, and detects which tunnels the kernel supports.

use std::process::Command;

use anyhow::Result;
use runtime::shutdown::Shutdown;

use super::link::ip;
use super::{ENDPOINT_PAIRS, Endpoint};

/// Returns the `ip` arguments that add the SA for one direction. The key is public.
pub(super) fn add_state(from: &Endpoint, to: &Endpoint) -> String {
    let key = from.letter.repeat(72);
    format!(
        "xfrm state add src {} dst {} proto esp spi 256 mode tunnel replay-window 128 aead rfc4106(gcm(aes)) 0x{key} 128",
        from.outer, to.outer
    )
}

/// Runs `ip` in a temporary network namespace, and returns its error.
pub(super) fn try_ip(arguments: &str) -> Result<()> {
    processes::run(Command::new("unshare").args(["--net", "ip"]).args(arguments.split(' ')))?;
    Ok(())
}

pub(super) fn start_ipsec(shutdown: &Shutdown) -> Result<()> {
    for (local, remote) in ENDPOINT_PAIRS {
        for (direction, from, to) in [("out", local, remote), ("in", remote, local)] {
            ip(local.namespace, &add_state(from, to), shutdown)?;
            let ends = format!("src {} dst {}", from.outer, to.outer);
            ip(
                local.namespace,
                &format!(
                    "xfrm policy add {ends} dir {direction} tmpl {ends} proto esp mode tunnel"
                ),
                shutdown,
            )?;
        }
    }
    Ok(())
}
