//! Tests that `import cisco-ios --keep-routers` writes keys only to private files.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::support::fixtures_directory;
use crate::command_line::{PLUGIN, run_to_completion};

/// Imports a sample configuration with `home` as the working directory.
fn import(home: &Path, sample: &str, flags: &str) -> (i32, String, String) {
    let mut command = Command::new(PLUGIN);
    command.current_dir(home).args(["import", "cisco-ios"]);
    command.arg(fixtures_directory().join("configurations").join(sample));
    run_to_completion(command.args(flags.split(' ')))
}

#[test]
fn router_keys_are_unique_private_and_never_overwritten() {
    let home = tempfile::tempdir().expect("a directory");
    let flags = "--keep-routers out --key-server 192.0.2.10 --router 10.1.0.1,10.2.0.1";
    let (code, resources, notes) = import(home.path(), "01-key-server-unicast.cfg", flags);
    assert_eq!(code, 0, "{notes}");
    let out = home.path().join("out");
    let mode =
        |path: &Path| fs::metadata(path).expect("the path exists").permissions().mode() & 0o777;
    assert_eq!(mode(&out), 0o700);
    let files = fs::read_dir(&out).expect("a directory");
    let modes = files.map(|file| mode(&file.expect("a file").path()));
    assert_eq!(modes.collect::<Vec<_>>(), [0o600; 6]);
    let read = |name: &str| fs::read_to_string(out.join(name)).expect("a file");
    let table = read("psk.yaml");
    let entries: Vec<serde_json::Value> = serde_saphyr::from_str(&table).expect("YAML");
    for (entry, address) in entries.iter().zip(["10.1.0.1", "10.2.0.1"]) {
        assert_eq!(entry["identity"]["value"], address);
        let digits = entry["key"].as_str().expect("a key");
        let key = String::from_utf8(hex::decode(digits).expect("digits")).expect("text");
        assert_eq!(key.len(), 64);
        let commands = read(&format!("router-{}.cfg", address.replace('.', "-")));
        assert!(commands.contains(&format!("\ncrypto isakmp key {key} address 192.0.2.10\n")));
        for shown in [&resources, &notes] {
            assert!(!shown.contains(&key) && !shown.contains(digits));
        }
    }
    assert_ne!(entries[0]["key"], entries[1]["key"]);

    let (code, resources, error) = import(home.path(), "01-key-server-unicast.cfg", flags);
    assert_eq!((code, resources.as_str()), (2, ""));
    assert!(error.contains("specify a new directory"), "{error}");
    assert_eq!(read("psk.yaml"), table);
}

#[test]
fn wrong_flags_and_files_write_nothing() {
    let home = tempfile::tempdir().expect("a directory");
    for (flags, fragment) in [
        ("--keep-routers out", "--key-server"),
        ("--key-server 192.0.2.10", "--keep-routers"),
        ("--router 10.1.0.1", "--keep-routers"),
        ("--keep-routers out --key-server 0.0.0.0", "not a unicast address"),
        ("--keep-routers out --key-server 10.0.6.2", "old key server"),
        ("--keep-routers out --key-server 192.0.2.10 --router 192.0.2.10", "specified twice"),
    ] {
        let (code, resources, error) = import(home.path(), "01-key-server-unicast.cfg", flags);
        assert_eq!((code, resources.as_str()), (2, ""), "{flags}");
        assert!(error.contains(fragment), "{flags}: {error}");
        assert!(!home.path().join("out").exists());
    }
}
