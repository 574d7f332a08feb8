//! Tests of the command line's exit codes and error messages.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Path of the plugin binary under test.
pub(crate) const PLUGIN: &str = env!("CARGO_BIN_EXE_kubectl-getvpn");

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name)
}

/// Runs the plugin and returns its exit code, stdout and stderr.
fn run(arguments: &[&str]) -> (i32, String, String) {
    run_to_completion(Command::new(PLUGIN).args(arguments))
}

pub(crate) fn run_to_completion(command: &mut Command) -> (i32, String, String) {
    let output = loop {
        match command.output() {
            // Retry on ETXTBSY: a child forked by another test may still hold the newly written
            // binary open.
            Err(error) if error.kind() == ErrorKind::ExecutableFileBusy => {
                std::thread::sleep(Duration::from_millis(10));
            }
            output => break output.expect("the plugin runs"),
        }
    };
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("no signal"), text(output.stdout), text(output.stderr))
}

/// Runs `lab up` on a temporary file that contains `text`.
fn run_lab_up(text: &str) -> (i32, String) {
    let directory = tempfile::tempdir().expect("directory");
    let file = directory.path().join("lab.yaml");
    std::fs::write(&file, text).expect("file");
    let (code, _, errors) = run(&["lab", "up", "-f", file.to_str().expect("text")]);
    (code, errors)
}

#[test]
fn help_shows_examples_and_version_is_one_line() {
    let (code, help, _) = run(&["--help"]);
    assert_eq!(code, 0);
    assert!(
        help.contains("Encrypt an application:\n  preflight ")
            && help.contains("kubectl getvpn lab demo")
    );
    assert!(help.contains("Exit codes"));
    let (_, short, _) = run(&["-h"]);
    assert!(short.contains("\n  diagnose ") && !short.contains("\n  preflight "), "{short}");
    let (_, protect, _) = run(&["protect", "-h"]);
    let (own, global) = protect.split_once("Global options:").expect(&protect);
    assert!(own.contains("--dry-run") && global.contains("--kubeconfig"), "{protect}");
    let (code, version, _) = run(&["version", "--client"]);
    assert_eq!(code, 0);
    assert_eq!(version.lines().count(), 1, "{version}");
}

#[test]
fn explain_names_the_matching_rule() {
    let file = example("quickstart.yaml");
    let file = file.to_str().expect("text");
    let (code, stdout, errors) = run(&["explain", "-f", file, "10.1.1.2", "10.1.2.2"]);
    assert_eq!((code, errors.as_str()), (0, ""));
    assert_eq!(stdout, "branch: rule `branches` of `branch-to-branch` encrypts it\n");
    let (_, stdout, _) = run(&["explain", "-f", file, "192.0.2.1", "10.1.2.2"]);
    assert_eq!(stdout, "branch: no rule matches, so the packet is sent unencrypted\n");
}

#[test]
fn reads_resources_from_stdin_and_skips_other_kinds() {
    let text = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let text =
        format!("apiVersion: v1\nkind: Secret\nmetadata: {{ name: branch-psk }}\n---\n{text}");
    let mut plugin = Command::new(PLUGIN)
        .args(["explain", "-f", "-", "10.1.1.2", "10.1.2.2", "--protocol", "tcp"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the plugin runs");
    let mut stdin = plugin.stdin.take().expect("piped");
    stdin.write_all(text.as_bytes()).expect("written");
    drop(stdin);
    let output = plugin.wait_with_output().expect("the plugin exits");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "branch: rule `branches` of `branch-to-branch` encrypts it\n"
    );
    assert_eq!(
        String::from_utf8_lossy(&output.stderr),
        "note: skipped objects that only a cluster needs: Secret `branch-psk`\n"
    );
}

#[test]
fn warns_about_shadowed_rules() {
    let good = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let hidden = "      destination: 10.1.0.0/16\n    - { name: late, action: Deny, source: 10.1.7.0/24, destination: 10.1.0.0/16 }\n";
    let text = good.replacen("      destination: 10.1.0.0/16\n", hidden, 1);
    assert_ne!(text, good);
    let directory = tempfile::tempdir().expect("directory");
    let file = directory.path().join("lab.yaml");
    std::fs::write(&file, text).expect("file");
    let file = file.to_str().expect("text");
    let (code, _, errors) = run(&["explain", "-f", file, "10.1.1.2", "10.1.2.2"]);
    assert_eq!(code, 0, "{errors}");
    assert!(errors.contains("rule `late` never matches"), "{errors}");
}

#[test]
fn bash_completion_lists_lab_commands() {
    let (code, script, _) = run(&["completion", "bash"]);
    assert_eq!(code, 0);
    for command in ["up", "status", "ping", "capture", "partition", "heal", "down"] {
        assert!(script.contains(command), "{command}");
    }
}

#[test]
fn kubectl_completion_prints_candidates_and_directive() {
    let (code, program, _) = run(&["completion", "kubectl"]);
    assert_eq!(code, 0);
    let directory = tempfile::tempdir().expect("directory");
    let file = directory.path().join("kubectl_complete-getvpn");
    std::fs::write(&file, program).expect("file");
    // Directive `:4` disables file name completion, and `:0` allows it.
    for (line, expected) in [
        ("lab st", "status\tShow key servers, members and keys\n:4\n"),
        ("groups --all", "--all-namespaces\tList objects across all namespaces\n:4\n"),
        ("groups --output y", "yaml\tYAML\n:4\n"),
        ("groups --output=j", "json\tJSON\n:4\n"),
        ("-n lab completion k", "kubectl\n:4\n"),
        ("lab up -f ", ":0\n"),
        ("import cisco-ios ks.cfg ", ":0\n"),
        ("status ", ":4\n"),
        ("lab multi", ":4\n"),
    ] {
        let (code, stdout, errors) = run_to_completion(
            Command::new("/bin/sh")
                .arg(&file)
                .args(line.split(' '))
                .env("KUBECONFIG", "/nowhere")
                .env("PATH", Path::new(PLUGIN).parent().expect("a directory")),
        );
        assert_eq!((code, errors.as_str()), (0, ""), "{line}");
        assert_eq!(stdout, expected, "{line}");
    }
}

#[test]
fn broken_pipe_is_not_an_error() {
    for arguments in [&["version", "--client"][..], &["completion", "bash"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let (code, _, errors) =
            run_to_completion(Command::new(PLUGIN).args(arguments).stdout(writer));
        assert_eq!((code, errors.as_str()), (0, ""), "{arguments:?}");
    }
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut failing = Command::new(PLUGIN);
    failing.args(["explain", "-f", "/nowhere", "10.1.1.2", "10.1.2.2"]);
    let (code, _, _) = run_to_completion(failing.stderr(writer));
    assert_eq!(code, 2, "the exit code of the command, not of a panic");
}

#[test]
fn a_wrong_command_line_is_a_usage_error() {
    for arguments in [
        &["lab"][..],
        &["lab", "apply"],
        &["lab", "ping", "m-1"],
        &["lab", "ping", "m-1", "m-2", "--all"],
        &["lab", "capture", "--seconds", "0"],
        &["lab", "status", "-o", "xml"],
    ] {
        let (code, _, errors) = run(arguments);
        assert_eq!(code, 2, "{arguments:?}: {errors}");
    }
}

#[test]
fn version_and_explain_print_json() {
    let json = |arguments: &[&str]| -> serde_json::Value {
        let (_, output, errors) = run(&[arguments, &["-o", "json"]].concat());
        serde_json::from_str(&output).expect(&errors)
    };
    assert_eq!(json(&["version", "--client"])["version"], runtime::version::number());
    let file = example("quickstart.yaml").display().to_string();
    let explained = json(&["explain", "-f", &file, "10.1.1.2", "10.1.2.2"]);
    assert_eq!(explained[0]["groups"][0], "branch");
    let result = explained[0]["result"].as_str().expect("a result");
    assert!(result.contains("encrypts it"), "{result}");
}

#[test]
fn missing_file_error_includes_the_path() {
    let (code, _, errors) = run(&["lab", "up", "-f", "/nowhere/group.yaml"]);
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("cannot read /nowhere/group.yaml"), "{errors}");
}

#[test]
fn invalid_resources_are_rejected_with_object_and_cause() {
    let good = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let stray = good.replacen("groupRef:\n    name: branch", "groupRef:\n    name: brunch", 1);
    assert_ne!(stray, good);
    let (code, errors) = run_lab_up(&stray);
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("SecurityAssociation `branch-to-branch`"), "{errors}");
    assert!(errors.contains("there is no GetVpnGroup `brunch`"), "{errors}");
    let (first, _) = errors.split_once('\n').expect("two findings");
    assert!(first.contains("brunch"), "the cause comes first: {errors}");

    let (_, member_alone) = good.rsplit_once("---\n").expect("several documents");
    let (code, errors) = run_lab_up(member_alone);
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("there is no GetVpnGroup in the manifests"), "{errors}");
}

#[test]
fn invalid_lab_annotation_error_lists_allowed_values() {
    let good = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    for wrong in ["\"0\"", "\"four\"", "\"m-1,x\"", "\"2000\""] {
        let text = good.replace("members: \"4\"", &format!("members: {wrong}"));
        assert_ne!(text, good);
        let (code, errors) = run_lab_up(&text);
        assert_eq!(code, 2, "{errors}");
        assert!(errors.contains("it must be a number from 1 to 1000, or names"), "{errors}");
    }
    let text = good.replacen(
        "metadata:\n",
        "metadata:\n  annotations: {lab.getvpn.dev/time-scale: \"20\"}\n",
        1,
    );
    let (code, errors) = run_lab_up(&text);
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("above 0 and at most 1"), "{errors}");
}

#[test]
#[ignore = "needs root"]
fn rejects_lab_names_that_could_escape_the_state_directory() {
    for name in ["../x", "A", ""] {
        let (code, _, errors) = run(&["lab", "down", "--name", name]);
        assert_eq!(code, 2, "{name}: {errors}");
        assert!(errors.contains("must be 1 to 30 characters"), "{errors}");
    }
}

#[test]
#[ignore = "needs root"]
fn reports_lab_that_is_not_running() {
    let (code, _, errors) = run(&["lab", "status", "--name", "never-started"]);
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("no lab `never-started` is up"), "{errors}");
    assert!(errors.contains("lab up -f FILE"), "{errors}");
    let (code, output, _) = run(&["lab", "down", "--name", "never-started"]);
    assert_eq!(code, 0, "`lab down` succeeds for a missing lab");
    assert!(output.contains("was not up"), "{output}");
}

#[test]
#[ignore = "needs root"]
fn reports_missing_capability_for_root() {
    let (code, _, errors) = run_to_completion(
        Command::new("setpriv")
            .args(["--bounding-set", "-sys_admin", PLUGIN, "lab", "up", "-f"])
            .arg(example("quickstart.yaml")),
    );
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("needs the capability CAP_SYS_ADMIN"), "{errors}");
}

#[test]
#[ignore = "needs root"]
fn getvpn_binaries_are_found_on_path() {
    let home = tempfile::tempdir().expect("directory");
    let plugin_dir = home.path().join("own");
    let path_dir = home.path().join("others");
    std::fs::create_dir(&plugin_dir).expect("directory");
    std::fs::create_dir(&path_dir).expect("directory");
    let plugin = plugin_dir.join("kubectl-getvpn");
    std::fs::copy(PLUGIN, &plugin).expect("copy");
    std::fs::write(path_dir.join("keyserver"), "").expect("written");
    let (code, _, errors) = run_to_completion(
        Command::new(&plugin)
            .args(["lab", "up", "-f"])
            .arg(example("quickstart.yaml"))
            .env("PATH", &path_dir)
            .env_remove("GETVPN_BIN_DIR"),
    );
    assert_eq!(code, 2, "{errors}");
    // `keyserver` is found on the PATH, so the error names the next binary.
    assert!(errors.contains("the program `gm-sidecar` is not in"), "{errors}");
}

#[test]
#[ignore = "needs root"]
fn missing_binary_error_explains_how_to_build_it() {
    let empty = tempfile::tempdir().expect("directory");
    let (code, _, errors) = run_to_completion(
        Command::new(PLUGIN)
            .args([Path::new("lab"), Path::new("up"), Path::new("-f")])
            .arg(example("quickstart.yaml"))
            .env("GETVPN_BIN_DIR", empty.path()),
    );
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("the program `keyserver` is not in"), "{errors}");
    assert!(errors.contains("`cargo xtask build` and set GETVPN_BIN_DIR"), "{errors}");
}
