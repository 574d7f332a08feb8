//! Runs `xtask/install` with Debian's Docker and Podman. The base image, the cluster and Helm are
//! stand-ins.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const UNPACK: &str = r#"apt-get download -qq docker.io busybox-static
    for package in *.deb; do dpkg-deb -x "$package" packages; done
    mkdir bin clone; work=$PWD; cd "$0"; cp -a --parents Dockerfile .dockerignore xtask/install charts "$work/clone""#;
const KUBECTL: &str = r#"case $* in
    *current-context*) echo kind-kind ;;
    *architecture*) dpkg --print-architecture ;;
    *metadata.name*) echo kind-control-plane ;;
    */version*) echo "{ \"gitVersion\": \"v${KUBERNETES:-1.34.3}\" }" ;;
esac"#;
/// Records the builds of the real Dockerfile, and stands in for a node of kind.
const DOCKER: &str = r#"case $* in
    exec*) echo "runc version ${RUNC:-1.3.0}"; exit ;;
    build*--target*) echo >>../builds ;;
    build*) [ -z "${NO_BUILDX-}" ] || { echo 'ERROR: BuildKit is enabled but the buildx component is missing or broken.'; exit 1; } ;;
esac
exec "$(dirname "$0")/../packages/usr/bin/docker" "$@""#;

struct Engines {
    directory: tempfile::TempDir,
    daemon: Option<Child>,
}

impl Engines {
    fn start() -> Self {
        let mut engines =
            Self { directory: tempfile::tempdir().expect("a directory"), daemon: None };
        processes::run(engines.command("sh").args(["-ec", UNPACK, ROOT]))
            .expect("Debian's packages");
        let helm = "case $* in *--unknown*) exit 1; esac";
        for (name, script) in [
            ("docker", DOCKER),
            ("kubectl", KUBECTL),
            ("helm", helm),
            ("kind", r#"test -s "$3" && echo loaded"#),
        ] {
            let path = engines.directory.path().join("bin").join(name);
            fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("written");
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("set");
        }
        let dockerfile = include_str!("../../../Dockerfile");
        let base =
            dockerfile.lines().find_map(|line| line.strip_prefix("FROM ")?.split(' ').next());
        let script = include_str!("install_script/engines.sh");
        let mut command = engines.command("unshare");
        command.args(["--net", "--mount", "sh", "-ec", script, "sh", base.expect("a base image")]);
        let daemon = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare");
        let output = engines.daemon.insert(daemon).stdout.take().expect("a pipe");
        let line = BufReader::new(output).lines().next().transpose().expect("text");
        let log = fs::read_to_string(engines.directory.path().join("daemon.log"));
        assert_eq!(line.as_deref(), Some("ready"), "{log:?}");
        engines
    }

    fn command(&self, program: &str) -> Command {
        let work = self.directory.path().display();
        let mut command = Command::new(program);
        command.current_dir(&self.directory).env_clear().envs([
            ("PATH", format!("{work}/bin:{work}/packages/usr/bin:{work}/packages/usr/sbin:/usr/sbin:/usr/bin:/sbin:/bin")),
            ("HOME", work.to_string()),
            ("DOCKER_HOST", format!("unix://{work}/socket")),
            ("CONTAINERS_STORAGE_CONF", format!("{work}/storage.conf")),
            ("BUILDAH_ISOLATION", "chroot".to_owned()),
        ]);
        command
    }

    /// Runs a shell's `line` in the clone and in the daemon's namespaces. Returns its exit code, its
    /// output, and whether Docker has built the Dockerfile.
    fn run(&self, line: &str) -> (Option<i32>, String, bool) {
        let target = self.daemon.as_ref().expect("started").id().to_string();
        let mut command = self.command("nsenter");
        command.args(["--target", &target, "--net", "--mount", "sh", "-c"]);
        let output =
            command.arg(format!("cd ~/clone; exec 2>&1; {line}")).output().expect("nsenter");
        let has_built = fs::remove_file(self.directory.path().join("builds")).is_ok();
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned(), has_built)
    }

    /// Returns the plugin's arguments, and the number of loaded images.
    fn install(&self, line: &str) -> (String, usize) {
        let (code, output, _) = self.run(line);
        assert_eq!(code, Some(0), "{line}: {output}");
        let call = output.lines().find_map(|line| line.strip_prefix("plugin "));
        (call.expect(&output).to_owned(), output.lines().filter(|line| *line == "loaded").count())
    }
}

impl Drop for Engines {
    fn drop(&mut self) {
        // This closes its input.
        let _ = self.daemon.as_mut().map(Child::wait);
    }
}

#[test]
#[ignore = "needs root, Podman and Debian's packages"]
fn it_checks_before_it_builds_and_then_installs_the_same_tags_twice() {
    let engines = Engines::start();
    for (line, cause) in [
        (
            "mv ~/bin/kind ~; xtask/install; code=$?; mv ~/kind ~/bin; exit $code",
            "kind is not on the PATH",
        ),
        ("KUBERNETES=1.30.9-gke.1 xtask/install", "runs Kubernetes 1.30"),
        ("RUNC=1.2.3 xtask/install", "blocks the TUN device"),
        ("CONTAINER_ENGINE=docker NO_BUILDX=1 xtask/install", "needs its plugin buildx"),
        (
            "CONTAINER_ENGINE=docker DOCKER_HOST=unix://$HOME/none xtask/install",
            "docker cannot build",
        ),
        ("xtask/install --placement pod", "node or sidecar"),
        ("xtask/install --set a=b --timeout", "needs a value"),
        ("xtask/install --unknown", "Helm does not accept"),
        ("xtask/install --timeout 10x", "must be a duration"),
        ("xtask/install --except shop", "needs --protect-all"),
        ("xtask/install -f missing.yaml", "no file missing.yaml"),
        ("xtask/install install", "unexpected argument"),
        ("xtask/install --kube-context other", "context other is not kind"),
    ] {
        let (code, output, has_built) = engines.run(line);
        assert!(code == Some(2) && output.contains(cause) && !has_built, "{line}: {output}");
    }
    // Without buildx, it turns to Podman.
    for environment in ["", "NO_BUILDX=1"] {
        let line = format!(
            "{environment} xtask/install --set 'a=b c' --placement sidecar --timeout=5m --atomic"
        );
        let (call, loaded) = engines.install(&line);
        assert!(call.contains(" --placement=sidecar --timeout=5m -- "), "{call}");
        assert!(call.ends_with(" --set a=b c --atomic"), "{call}");
        assert_eq!((call.matches(".image.tag=local-").count(), loaded), (3, 3));
        assert_eq!(engines.install(&format!("date >report.html; {line}")).0, call);
        let (call, loaded) = engines.install(&format!("{environment} xtask/install --dry-run"));
        assert!(call.contains(" --dry-run -- ") && loaded == 0, "{call}");
    }
    let elsewhere = "cd; touch own.yaml; ln -s clone/xtask/install link; ./link -n vpn --dry-run -- -f own.yaml";
    let (call, _) = engines.install(elsewhere);
    let values = engines.directory.path().join("own.yaml");
    assert!(call.ends_with(&format!("=true --values {}", values.display())), "{call}");
    assert!(call.contains(" --context kind-kind --namespace=vpn "), "{call}");
}
