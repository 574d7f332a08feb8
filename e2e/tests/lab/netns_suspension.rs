//! Tests a key server whose host is suspended, like a saved virtual machine. Its clocks resume from
//! where they stopped.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use e2e::rig::{Rig, example_path};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Duration of the suspension. It exceeds the group's five-second pseudotime window.
const SUSPEND_DURATION: Duration = Duration::from_secs(8);

/// C source of an `LD_PRELOAD` shim for `clock_gettime`. It sets every clock back by the number of
/// seconds in the file named by `CLOCKS_BEHIND`.
const CLOCK_SHIM_SOURCE: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time)
{
    static int (*real)(clockid_t, struct timespec *);
    char text[16] = "0";
    if (!real)
        real = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    int file = open(getenv("CLOCKS_BEHIND"), O_RDONLY | O_CLOEXEC);
    if (file >= 0) {
        if (read(file, text, sizeof text - 1) < 0)
            text[0] = '0';
        close(file);
    }
    time->tv_sec -= atoi(text);
    return result;
}
"#;

/// A key server process that runs with the clock shim.
struct SuspendableKeyServer {
    process: Child,
    offset_file: PathBuf,
}

impl SuspendableKeyServer {
    fn start(rig: &Rig, directory: &Path) -> Self {
        let source = directory.join("clocks.c");
        let library = directory.join("clocks.so");
        std::fs::write(&source, CLOCK_SHIM_SOURCE).expect("written");
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(&library);
        let compiled = compiler.arg(&source).arg("-ldl").status();
        assert!(compiled.expect("a C compiler, as Rust needs one").success());
        let offset_file = directory.join("behind");
        std::fs::write(&offset_file, "0").expect("written");
        let node = rig.lab.node("ks-0").expect("node");
        let test = std::env::current_exe().expect("a path");
        let program = test.with_file_name("../examples/dynamic_keyserver");
        assert!(program.exists(), "run `cargo build --workspace --examples`");
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &node.namespace, "env"])
            .arg(format!("CLOCKS_BEHIND={}", offset_file.display()))
            .arg(format!("LD_PRELOAD={}", library.display()))
            .arg(program)
            .arg("--config")
            .arg(&node.configuration)
            .process_group(0);
        Self { process: command.spawn().expect("the program starts"), offset_file }
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.process.id()).expect("a PID");
        kill(Pid::from_raw(pid), signal).expect("the key server is running");
    }

    /// Suspends the key server, then resumes it with its clocks set back so that it cannot notice
    /// the pause.
    fn suspend_and_resume(&self) {
        self.signal(Signal::SIGSTOP);
        // A fixed sleep is needed here, because there is no event to wait for.
        std::thread::sleep(SUSPEND_DURATION);
        std::fs::write(&self.offset_file, SUSPEND_DURATION.as_secs().to_string()).expect("written");
        self.signal(Signal::SIGCONT);
    }
}

impl Drop for SuspendableKeyServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs root"]
fn member_registering_after_key_server_suspension_reaches_existing_members() {
    let text = std::fs::read_to_string(example_path("quickstart.yaml")).expect("example");
    let single_server = text.replace("replicas: 3", "replicas: 1");
    assert_ne!(single_server, text, "the example has three key servers");
    let mut rig = Rig::up_from_yaml(&single_server, "suspension", Some(3)).expect("lab");
    let directory = tempfile::tempdir().expect("directory");
    rig.kill("ks-0").expect("kill");
    let server = SuspendableKeyServer::start(&rig, directory.path());
    // Register `m-3` again to confirm that the restarted key server is serving.
    rig.kill("m-3").expect("kill");
    rig.heal("m-3").expect("registered");

    // Keep traffic flowing between `m-2` and `m-3`, so that they have no reason to resynchronize
    // their pseudotime.
    let flows = [("m-2", "m-3"), ("m-3", "m-2")];
    let flows = flows.map(|(from, to)| rig.start_traffic(from, to, 50).expect("traffic"));
    server.suspend_and_resume();
    rig.kill("m-1").expect("kill");
    rig.heal("m-1").expect("registered");
    // Rejected packets are the only sign of the pseudotime skew, so ping until the members
    // resynchronize.
    for member in ["m-2", "m-3"] {
        let address = rig.lab.node(member).expect("node").addresses.ipv4;
        let ping = ["ping", "-c", "1", "-W", "1", &address.to_string()];
        let description = format!("{member} to answer m-1");
        Rig::wait_for(&description, TIMEOUT, || Ok(rig.run("m-1", &ping).ok()))
            .expect("a ping response");
    }
    for traffic in flows {
        let report = traffic.stop().expect("traffic");
        println!("{report:?}");
    }
}
