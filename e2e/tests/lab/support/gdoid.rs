//! Cisco's reference implementation of GDOI as a router of a lab.

use std::fs::{self, File, Permissions};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use e2e::rig::{Rig, root};
use tempfile::TempDir;
use testbed::address::NodeAddresses;
use testbed::network::{self, Attachment};

use crate::interop_gdoid::peers;

const LIMIT: Duration = Duration::from_secs(60);
const KEY: &str = "a-secret-for-tests";

/// The program, built.
pub(crate) struct Gdoid {
    peers: PathBuf,
    folder: Arc<TempDir>,
}

/// Where a router is.
pub(crate) struct Place {
    pub(crate) namespace: String,
    pub(crate) address: Ipv4Addr,
}

impl Place {
    /// A new network at the lab's core.
    pub(crate) fn attach(rig: &Rig, number: u16) -> Self {
        let (lab, node) = (rig.lab.lab_name(), format!("r-{number}"));
        let addresses = NodeAddresses::member(200 + number);
        let attachment = Attachment {
            node: &node,
            addresses,
        };
        network::attach(lab, &attachment).expect("a network");
        Self::known(rig, lab.namespace(&node), addresses.ipv4)
    }

    /// That of a member, which is killed: the core routes multicast only to the networks that it began with.
    pub(crate) fn instead_of(rig: &Rig, member: &str) -> Self {
        let node = rig.lab.node(member).expect("a member");
        rig.kill(member).expect("killed");
        rig.run(member, &["nft", "flush", "ruleset"])
            .expect("its rules go");
        Self::known(rig, node.namespace.clone(), node.addresses.ipv4)
    }

    /// Gives the key servers a pre-shared key for this place.
    fn known(rig: &Rig, namespace: String, address: Ipv4Addr) -> Self {
        let digits = hex::encode(KEY);
        let entry = format!("- identity: {{ type: Address, value: {address} }}\n  key: {digits}\n");
        for node in rig.lab.key_servers() {
            let path = node.configuration.with_file_name("psk.yaml");
            let keys = fs::read_to_string(&path).expect("keys of the others");
            fs::write(&path, format!("{}\n{entry}", keys.trim_end())).expect("written");
        }
        Self { namespace, address }
    }
}

impl Gdoid {
    /// Builds it once for all tests that run side by side; `None` where they cannot run.
    pub(crate) fn build() -> Option<Self> {
        static BUILT: Mutex<Weak<TempDir>> = Mutex::new(Weak::new());
        let peers = root().then(peers::peers).flatten()?;
        let mut built = BUILT.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(folder) = built.upgrade() {
            return Some(Self { peers, folder });
        }
        let folder = Arc::new(tempfile::tempdir().expect("a temporary folder"));
        *built = Arc::downgrade(&folder);
        let build = Command::new(peers.join("build.sh"))
            .arg(folder.path())
            .output();
        assert!(build.expect("build.sh").status.success());
        Some(Self { peers, folder })
    }

    /// Starts a member of group 200, which registers with the key server `server`.
    pub(crate) fn start(&self, rig: &Rig, place: &Place, server: &str) -> Router {
        let server = rig.lab.node(server).expect("a key server").addresses.ipv4;
        let folder = tempfile::tempdir().expect("a temporary folder");
        let configuration = fs::read_to_string(self.peers.join("config/member-1.conf"));
        let configuration = configuration
            .expect("a configuration")
            .replace("10.99.0.11", &place.address.to_string())
            .replace("10.99.0.1", &server.to_string())
            .replace("1234", "200");
        let path = folder.path().join("conf");
        fs::write(&path, configuration).expect("written");
        // It refuses files that others can read.
        fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("our own file");
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &place.namespace])
            .arg(self.folder.path().join("gdoid"))
            .args(["-n", "-d", "-p848", "-DA=99", "-ffifo", "-cconf"]);
        Router::start(command, folder)
    }

    /// What a program of others says that derives every key, hash and signature of `router` again from Ethernet `frames`.
    pub(crate) fn derive_again(&self, router: &Router, frames: &[&[u8]]) -> String {
        let folder = router.folder.path();
        let run = |arguments: &[&str]| {
            let output = Command::new("python3")
                .arg(self.peers.join("known-answers.py"))
                .args(arguments)
                .current_dir(folder)
                .output()
                .expect("python3");
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
        };
        let secrets = run(&["--secrets", "log", KEY]);
        fs::write(folder.join("secrets"), secrets).expect("written");
        // In the format of tcpdump, without times.
        let mut capture = vec![0; 24];
        for frame in frames {
            let length = u32::try_from(frame.len()).expect("short").to_le_bytes();
            capture.extend([&[0; 8], &length[..], &length, frame].concat());
        }
        fs::write(folder.join("capture"), capture).expect("written");
        run(&["capture", "secrets"])
    }
}

/// One run of the program; it ends with the test.
pub(crate) struct Router {
    process: Child,
    folder: TempDir,
}

impl Router {
    /// Runs `command` in `folder`, with its log there.
    pub(crate) fn start(mut command: Command, folder: TempDir) -> Self {
        let output = File::create(folder.path().join("log")).expect("a log");
        let process = command
            .current_dir(folder.path())
            .stdout(output.try_clone().expect("a second handle"))
            .stderr(output)
            .spawn();
        Self {
            process: process.expect("it starts"),
            folder,
        }
    }

    /// Whether it ended, and then well.
    pub(crate) fn ended(&mut self) -> Option<bool> {
        let status = self.process.try_wait().expect("our own program");
        status.map(|status| status.success())
    }

    pub(crate) fn log(&self) -> String {
        let log = fs::read(self.folder.path().join("log")).expect("a log");
        String::from_utf8_lossy(&log).into_owned()
    }

    pub(crate) fn wait_for(&self, words: &str) {
        let what = format!("gdoid to say {words:?}");
        let found = Rig::wait_for(&what, LIMIT, || {
            Ok(self.log().contains(words).then_some(()))
        });
        found.unwrap_or_else(|error| {
            let log = self.log();
            let lines: Vec<&str> = log.lines().filter(|it| it.contains(" Default ")).collect();
            panic!("{error}\n{}", lines.join("\n"))
        });
    }

    /// Waits until it has the key with this SPI.
    pub(crate) fn wait_for_key(&self, spi: u32) {
        self.wait_for(&format!("SPI found (KD) {spi} (0x{spi:x})"));
    }

    /// The first key of the TEK with this SPI, from the decrypted messages in its log.
    pub(crate) fn key(&self, spi: u32) -> Option<Vec<u8>> {
        let log = self.log();
        let dumped = log.lines().filter(|line| line.contains(" Cryp 30 "));
        let words = dumped.flat_map(|line| line.split_whitespace().skip(3));
        let digits: String = words.filter(|word| hex::decode(word).is_ok()).collect();
        // Size of the SPI, SPI, TEK_ALGORITHM_KEY; then its length.
        let (_, rest) = digits.split_once(&format!("04{spi:08x}0001"))?;
        let length = usize::from_str_radix(rest.get(..4)?, 16).ok()?;
        hex::decode(rest.get(4..4 + 2 * length)?).ok()
    }

    /// Ends it; its log stays.
    pub(crate) fn stop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.stop();
    }
}
