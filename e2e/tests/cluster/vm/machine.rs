//! A Debian 12 machine under QEMU, on the bridge between the cluster's nodes.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use processes::{Daemon, run};
use tempfile::TempDir;

use crate::hosts::run_on;

/// Emulation is slow, and the machine may share its core with the cluster.
pub(super) const TIMEOUT: Duration = Duration::from_secs(900);
const KERNEL_OPTIONS: &str = "root=/dev/vda rw console=ttyS0 quiet mitigations=off cryptomgr.notests=1 tsc=reliable no_timer_check";

pub(super) fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/vm").join(name)
}

/// Returns the root directory that all machines start from. The first call takes minutes.
pub(super) fn install_debian(cluster: &Cluster) -> Result<PathBuf> {
    let base = script("base.sh");
    let root = cluster.paths.cache_dir_for("vm", &fs::read(&base)?);
    if !root.exists() {
        let partial = root.with_extension("partial");
        run(Command::new("rm").args(["-rf", "--one-file-system"]).arg(&partial))?;
        run(Command::new(base).arg(&partial))?;
        fs::rename(&partial, &root)?;
    }
    Ok(root)
}

pub(super) struct Vm<'a> {
    cluster: &'a Cluster,
    pub(super) name: &'static str,
    shell: BufReader<UnixStream>,
    qemu: Daemon,
    _directory: TempDir,
}

impl<'a> Vm<'a> {
    /// Boots a copy of `base` that `prepare` has adapted.
    pub(super) fn start(
        cluster: &'a Cluster,
        base: &Path,
        (name, address): (&'static str, Ipv4Addr),
        prepare: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        let directory = TempDir::new_in(&cluster.paths.state)?;
        let [root, disk, socket, console] =
            ["root", "disk", "shell", "console"].map(|file| directory.path().join(file));
        run(Command::new("cp").arg("-a").args([base, &root]))?;
        let routes = [1, 2].map(|node| {
            format!("[Route]\nDestination=10.244.{node}.0/24\nGateway=10.100.0.1{node}\n")
        });
        let network = format!(
            "[Match]\nDriver=virtio_net\n[Network]\nAddress={address}/24\nGateway=10.100.0.1\nIPv6AcceptRA=no\n{}",
            routes.concat()
        );
        fs::write(root.join("etc/systemd/network/wire.network"), network)?;
        fs::write(root.join("etc/hostname"), name)?;
        prepare(&root)?;
        run(Command::new("mkfs.ext4").arg("-d").args([&root, &disk]).arg("4G"))?;
        fs::remove_dir_all(&root)?;

        let tap = format!("ip tuntap add {name} mode tap; ip link set {name} master wire up");
        run_on(cluster, "control", &tap)?;
        let mac = format!("02:00:00:00:00:{:02x}", address.octets()[3]);
        let mut qemu = cluster.command_on_machine("control", "qemu-system-x86_64");
        // Software emulation works everywhere. Westmere has AES-NI, but no AVX, which is slow in it.
        qemu.args(
            "-accel tcg -cpu Westmere -m 1536 -nodefaults -display none -device virtio-rng-pci"
                .split(' '),
        )
        .args(["-serial", &format!("file:{}", console.display())])
        .args(["-serial", &format!("unix:{},server=on", socket.display())])
        .args(["-drive", &format!("file={},format=raw,if=virtio,cache=unsafe", disk.display())])
        .args(["-netdev", &format!("tap,id=wire,ifname={name},script=no,downscript=no")])
        .args(["-device", &format!("virtio-net-pci,netdev=wire,mac={mac},romfile=")])
        .arg("-kernel")
        .arg(base.join("vmlinuz"))
        .arg("-initrd")
        .arg(base.join("initrd.img"))
        .args(["-append", KERNEL_OPTIONS]);
        let qemu = Daemon::start(&mut qemu, &directory.path().join("qemu.log"))?;
        let shell = Cluster::wait_for("QEMU's serial port", Duration::from_secs(60), || {
            Ok(Some(UnixStream::connect(&socket).with_context(|| qemu.log_tail())?))
        })?;
        shell.set_read_timeout(Some(TIMEOUT))?;
        let mut vm =
            Self { cluster, name, shell: BufReader::new(shell), qemu, _directory: directory };
        vm.wait_for_boot()?;
        Ok(vm)
    }

    /// Runs `script` as root, and returns its output.
    pub(super) fn sh(&mut self, script: &str) -> Result<String> {
        write!(self.shell.get_mut(), "{script}\0")?;
        self.read_result()
    }

    pub(super) fn reboot(&mut self) -> Result<()> {
        // The shell must stop before it responds, so that the next result is that of the new boot.
        write!(self.shell.get_mut(), "systemctl reboot; kill $PPID\0")?;
        self.wait_for_boot()
    }

    fn wait_for_boot(&mut self) -> Result<()> {
        let started = Instant::now();
        self.read_result()?;
        let state =
            self.sh("systemctl is-system-running --wait || systemctl --failed --no-legend")?;
        println!("{} is up after {:.0?}: {state}", self.name, started.elapsed());
        Ok(())
    }

    fn read_result(&mut self) -> Result<String> {
        let mut output = String::new();
        loop {
            let mut bytes = Vec::new();
            let read = self.shell.read_until(b'\n', &mut bytes);
            ensure!(
                read.is_ok_and(|length| length > 0),
                "{}: {output}{}",
                self.name,
                self.qemu.log_tail()
            );
            let line = String::from_utf8_lossy(&bytes);
            if let Some((_, status)) = line.split_once("@status ") {
                ensure!(status.trim() == "0", "{}: exit status {status}{output}", self.name);
                return Ok(output.trim().to_owned());
            }
            output += &line;
        }
    }
}

impl Drop for Vm<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let journal = self.sh("journalctl --boot --no-pager --lines 60 | cut -c 1-250");
            println!("{}: {journal:?}", self.name);
        }
        drop(run_on(self.cluster, "control", &format!("ip link delete {}", self.name)));
    }
}
