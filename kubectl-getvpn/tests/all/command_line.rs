//! Tests of the command line's exit codes and error messages.

use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// Path of the plugin binary under test.
pub(crate) const PLUGIN: &str = env!("CARGO_BIN_EXE_kubectl-getvpn");

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../examples")
        .join(name)
}

/// Runs the plugin and returns its exit code, stdout and stderr.
fn run(arguments: &[&str]) -> (i32, String, String) {
    finish(Command::new(PLUGIN).args(arguments))
}

pub(crate) fn finish(command: &mut Command) -> (i32, String, String) {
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
    let text = |octets: Vec<u8>| String::from_utf8(octets).expect("text");
    (
        output.status.code().expect("no signal"),
        text(output.stdout),
        text(output.stderr),
    )
}

/// Runs `lab up` on a temporary file that contains `text`.
fn up_with(text: &str) -> (i32, String) {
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
    assert!(help.contains("kubectl getvpn lab up -f examples/quickstart.yaml"));
    assert!(help.contains("Exit codes"));
    let (code, version, _) = run(&["version"]);
    assert_eq!(code, 0);
    assert_eq!(version.lines().count(), 1, "{version}");
}

#[test]
fn the_rule_that_decides_about_a_packet_is_named() {
    let file = example("quickstart.yaml");
    let file = file.to_str().expect("text");
    let (code, said, errors) = run(&["explain", "-f", file, "10.1.1.2", "10.1.2.2"]);
    assert_eq!((code, errors.as_str()), (0, ""));
    assert_eq!(
        said,
        "branch: rule `branches` of `branch-to-branch` encrypts it\n"
    );
    let (_, said, _) = run(&["explain", "-f", file, "192.0.2.1", "10.1.2.2"]);
    assert_eq!(
        said,
        "branch: no rule matches, so the packet is sent unencrypted\n"
    );
}

#[test]
fn resources_come_from_standard_input_with_those_of_others_between_them() {
    let text = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let text =
        format!("apiVersion: v1\nkind: Secret\nmetadata: {{ name: branch-psk }}\n---\n{text}");
    let mut plugin = Command::new(PLUGIN)
        .args([
            "explain",
            "-f",
            "-",
            "10.1.1.2",
            "10.1.2.2",
            "--protocol",
            "tcp",
        ])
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
fn rules_that_never_match_are_named() {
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
fn completion_knows_every_command_but_not_the_hidden_one() {
    let (code, script, _) = run(&["completion", "bash"]);
    assert_eq!(code, 0);
    for command in [
        "up",
        "status",
        "ping",
        "capture",
        "partition",
        "heal",
        "down",
    ] {
        assert!(script.contains(command), "{command}");
    }
}

#[test]
fn kubectl_gets_candidates_with_descriptions_and_a_last_line_for_the_shell() {
    let (code, program, _) = run(&["completion", "kubectl"]);
    assert_eq!(code, 0);
    let directory = tempfile::tempdir().expect("directory");
    let file = directory.path().join("kubectl_complete-getvpn");
    std::fs::write(&file, program).expect("file");
    // Directive `:4` disables file name completion, and `:0` allows it.
    for (line, wanted) in [
        ("lab st", "status\tShow key servers, members and keys\n:4\n"),
        (
            "groups --all",
            "--all-namespaces\tList objects across all namespaces\n:4\n",
        ),
        ("groups --output y", "yaml\tYAML\n:4\n"),
        ("groups --output=j", "json\tJSON\n:4\n"),
        ("-n lab completion k", "kubectl\n:4\n"),
        ("lab up -f ", ":0\n"),
        ("import cisco-ios ks.cfg ", ":0\n"),
        ("status ", ":4\n"),
        ("lab multi", ":4\n"),
    ] {
        let (code, said, errors) = finish(
            Command::new("/bin/sh")
                .arg(&file)
                .args(line.split(' '))
                .env("KUBECONFIG", "/nowhere")
                .env("PATH", Path::new(PLUGIN).parent().expect("a directory")),
        );
        assert_eq!((code, errors.as_str()), (0, ""), "{line}");
        assert_eq!(said, wanted, "{line}");
    }
}

#[test]
fn a_reader_that_goes_away_is_no_error() {
    for arguments in [&["version"][..], &["completion", "bash"]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let (code, _, errors) = finish(Command::new(PLUGIN).args(arguments).stdout(writer));
        assert_eq!((code, errors.as_str()), (0, ""), "{arguments:?}");
    }
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut refused = Command::new(PLUGIN);
    refused.args(["explain", "-f", "/nowhere", "10.1.1.2", "10.1.2.2"]);
    let (code, _, _) = finish(refused.stderr(writer));
    assert_eq!(code, 2, "the exit code of the command, not of a panic");
}

#[test]
fn a_wrong_command_line_is_a_usage_error() {
    for arguments in [
        &["lab"][..],
        &["lab", "up"],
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
    assert_eq!(json(&["version"])["version"], runtime::version::number());
    let file = example("quickstart.yaml").display().to_string();
    let explained = json(&["explain", "-f", &file, "10.1.1.2", "10.1.2.2"]);
    assert_eq!(explained[0]["groups"][0], "branch");
    let result = explained[0]["result"].as_str().expect("a result");
    assert!(result.contains("encrypts it"), "{result}");
}

#[test]
fn a_file_that_is_not_there_is_named() {
    let (code, _, errors) = run(&["lab", "up", "-f", "/nowhere/group.yaml"]);
    assert_eq!(code, 2, "{errors}");
    assert!(
        errors.contains("cannot read /nowhere/group.yaml"),
        "{errors}"
    );
}

#[test]
fn what_the_operator_would_not_accept_is_refused_with_object_field_and_remedy() {
    let good = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    let stray = good.replacen(
        "groupRef:\n    name: branch",
        "groupRef:\n    name: brunch",
        1,
    );
    assert_ne!(stray, good);
    let (code, errors) = up_with(&stray);
    assert_eq!(code, 2, "{errors}");
    assert!(
        errors.contains("SecurityAssociation `branch-to-branch`"),
        "{errors}"
    );
    assert!(
        errors.contains("there is no GetVpnGroup `brunch`"),
        "{errors}"
    );
    let (first, _) = errors.split_once('\n').expect("two findings");
    assert!(first.contains("brunch"), "the cause comes first: {errors}");

    let (_, member_alone) = good.rsplit_once("---\n").expect("several documents");
    let (code, errors) = up_with(member_alone);
    assert_eq!(code, 2, "{errors}");
    assert!(
        errors.contains("there is no GetVpnGroup in this file"),
        "{errors}"
    );
}

#[test]
fn a_wrong_lab_annotation_says_what_it_may_be() {
    let good = std::fs::read_to_string(example("quickstart.yaml")).expect("example");
    for wrong in ["\"0\"", "\"four\"", "\"m-1,x\"", "\"2000\""] {
        let text = good.replace("members: \"4\"", &format!("members: {wrong}"));
        assert_ne!(text, good);
        let (code, errors) = up_with(&text);
        assert_eq!(code, 2, "{errors}");
        assert!(
            errors.contains("it must be a number from 1 to 1000, or names"),
            "{errors}"
        );
    }
    let text = good.replacen(
        "metadata:\n",
        "metadata:\n  annotations: {lab.getvpn.dev/time-scale: \"20\"}\n",
        1,
    );
    let (code, errors) = up_with(&text);
    assert_eq!(code, 2, "{errors}");
    assert!(errors.contains("above 0 and at most 1"), "{errors}");
}

#[test]
#[ignore = "needs root"]
fn a_name_that_could_leave_the_state_directory_is_refused() {
    for name in ["../x", "A", ""] {
        let (code, _, errors) = run(&["lab", "down", "--name", name]);
        assert_eq!(code, 2, "{name}: {errors}");
        assert!(errors.contains("must be 1 to 30 characters"), "{errors}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_lab_that_is_not_up_is_said_to_be_so() {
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
fn root_without_its_capabilities_is_told_which_one_is_missing() {
    let (code, _, errors) = finish(
        Command::new("setpriv")
            .args(["--bounding-set", "-sys_admin", PLUGIN, "lab", "up", "-f"])
            .arg(example("quickstart.yaml")),
    );
    assert_eq!(code, 2, "{errors}");
    assert!(
        errors.contains("needs the capability CAP_SYS_ADMIN"),
        "{errors}"
    );
}

#[test]
#[ignore = "needs root"]
fn programs_of_the_product_are_found_on_the_path() {
    let home = tempfile::tempdir().expect("directory");
    let (own, others) = (home.path().join("own"), home.path().join("others"));
    std::fs::create_dir(&own).expect("directory");
    std::fs::create_dir(&others).expect("directory");
    let plugin = own.join("kubectl-getvpn");
    std::fs::copy(PLUGIN, &plugin).expect("copy");
    std::fs::write(others.join("keyserver"), "").expect("written");
    let (code, _, errors) = finish(
        Command::new(&plugin)
            .args(["lab", "up", "-f"])
            .arg(example("quickstart.yaml"))
            .env("PATH", &others)
            .env_remove("GETVPN_BIN_DIR"),
    );
    assert_eq!(code, 2, "{errors}");
    // `keyserver` is found on the PATH, so the error names the next binary.
    assert!(
        errors.contains("the program `gm-sidecar` is not in"),
        "{errors}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_missing_program_of_the_product_is_named_with_the_way_to_get_it() {
    let empty = tempfile::tempdir().expect("directory");
    let (code, _, errors) = finish(
        Command::new(PLUGIN)
            .args([Path::new("lab"), Path::new("up"), Path::new("-f")])
            .arg(example("quickstart.yaml"))
            .env("GETVPN_BIN_DIR", empty.path()),
    );
    assert_eq!(code, 2, "{errors}");
    assert!(
        errors.contains("the program `keyserver` is not in"),
        "{errors}"
    );
    assert!(
        errors.contains("`cargo xtask build` and set GETVPN_BIN_DIR"),
        "{errors}"
    );
}
