//! `gm-sidecar check` on a host that lacks the member's interface.

use crate::{CONFIG, set_up_with_config};

#[test]
#[ignore = "needs root"]
fn files_only_accepts_a_configuration_for_another_host_and_still_validates_its_files() {
    let (namespace, member) =
        set_up_with_config("gvt-files-only", &CONFIG.replace("[eth0]", "[wan0]"));
    let check = |options: &[&str]| {
        let mut command = member.command(&namespace, "check");
        command.args(options).output().expect("the program runs")
    };
    let rejected = check(&[]);
    assert_eq!(rejected.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("--files-only"));
    assert_eq!(check(&["--files-only"]).status.code(), Some(0));
    member.edit("psk.key", "missing.key");
    assert_eq!(check(&["--files-only"]).status.code(), Some(2));
}
