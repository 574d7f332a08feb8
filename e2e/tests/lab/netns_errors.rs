//! Tests user-facing errors. Each failure must give a clear message and the right exit code, and
//! must lose no data.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use e2e::rig::{Rig, example_path};
use sites::ca::{Ca, LAB_ORGANIZATION};

use super::support::binaries::{binary_path, run};

const TIMEOUT: Duration = Duration::from_secs(120);
/// The file names of a member's certificate and private key.
const CERTIFICATE_FILES: [&str; 2] = ["ike.pem", "ike.key"];

fn lab_up(text: &str) -> (i32, String) {
    let directory = tempfile::tempdir().expect("directory");
    let file = directory.path().join("group.yaml");
    std::fs::write(&file, text).expect("file");
    run(Command::new(binary_path("kubectl-getvpn"))
        .args(["lab", "up", "--name", "wrong", "-f"])
        .arg(&file))
}

fn assert_exit((code, text): &(i32, String), expected_code: i32, phrases: &[&str]) {
    assert_eq!(*code, expected_code, "{text}");
    for phrase in phrases {
        assert!(text.contains(phrase), "`{phrase}` is missing in: {text}");
    }
}

#[test]
#[ignore = "needs root"]
fn invalid_file_is_rejected_with_line_field_and_remedy() {
    let good = std::fs::read_to_string(example_path("quickstart.yaml")).expect("example");
    assert_exit(&lab_up("kind: [\n"), 2, &["group.yaml"]);
    let cipher = good.replace("AES256GCM", "AES256CBC");
    assert_exit(
        &lab_up(&cipher),
        2,
        &["spec.transform.encryption", "may not be a CBC cipher", "AES256GCM"],
    );
    let field = good.replace("groupID: 1234", "groupId: 1234");
    assert_exit(&lab_up(&field), 2, &["spec.groupId", "groupID"]);
    let prefix = good.replace("source: 10.1.0.0/16", "source: 10.1.0.1/16");
    assert_exit(&lab_up(&prefix), 2, &["source", "CIDR without host bits"]);
}

#[test]
#[ignore = "needs root"]
fn missing_tun_device_is_reported_in_one_line() {
    let script = format!(
        "mount -t tmpfs none /dev/net && exec {} lab up --name notun -f {}",
        binary_path("kubectl-getvpn").display(),
        example_path("quickstart.yaml").display()
    );
    let result = run(Command::new("unshare").args(["-m", "sh", "-c", &script]));
    assert_exit(&result, 2, &["/dev/net/tun", "modprobe tun"]);
    assert_eq!(result.1.trim().lines().count(), 1, "{}", result.1);
}

#[test]
#[ignore = "needs root"]
fn key_server_rejects_busy_port_locked_volume_and_unreadable_store() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "ownership", Some(2)).expect("lab");
    let node = rig.lab.node("ks-2").expect("node").clone();
    let start = || {
        run(Command::new("ip")
            .args(["netns", "exec", &node.namespace])
            .arg(&node.program)
            .arg("--config")
            .arg(&node.configuration))
    };
    // A second process fails because the listen address is in use.
    assert_exit(&start(), 2, &["metrics.listen", "127.0.0.1:9445", "in use"]);
    // With another port, the second process fails because the volume is in use.
    let configuration = std::fs::read_to_string(&node.configuration).expect("configuration");
    std::fs::write(&node.configuration, configuration.replace("9445", "9545")).expect("write");
    assert_exit(&start(), 13, &["data"]);
    std::fs::write(&node.configuration, configuration).expect("write");
    rig.kill("ks-2").expect("kill");
    let database = node.configuration.parent().expect("directory").join("data/keyserver.redb");
    let original = std::fs::read(&database).expect("database");
    // A file that is not a key server database is rejected and left unchanged.
    std::fs::write(&database, b"this is no database of a key server").expect("write");
    let (code, text) = start();
    assert!(matches!(code, 10 | 12), "{code}: {text}");
    assert!(text.contains("keyserver.redb"), "{text}");
    assert_eq!(std::fs::read(&database).expect("database"), b"this is no database of a key server");
    // A wrong sealing key is rejected.
    std::fs::write(&database, &original).expect("write");
    let sealing = node.configuration.parent().expect("directory").join("sealing.key");
    let correct_key = std::fs::read(&sealing).expect("key");
    std::fs::write(&sealing, "5a".repeat(32)).expect("write");
    let (code, text) = start();
    assert_eq!(code, 10, "{text}");
    assert!(text.contains("seal"), "{text}");
    // With the correct sealing key, the key server starts again and has lost nothing.
    std::fs::write(&sealing, correct_key).expect("write");
    rig.heal("ks-2").expect("heal");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
}

/// Restarts a member and waits until its log contains `phrase`. Then kills the member and returns
/// the log.
fn restart_until_logged(rig: &mut Rig, name: &str, phrase: &str) -> String {
    let node = rig.lab.node(name).expect("node").clone();
    rig.kill(name).expect("kill");
    let mut child = Command::new("ip")
        .args(["netns", "exec", &node.namespace])
        .arg(&node.program)
        .arg("--config")
        .arg(&node.configuration)
        // Detach stdin, because on a terminal the member refuses to start with unusable
        // credentials.
        .stdin(Stdio::null())
        .stderr(std::fs::File::create(node.log.with_extension("retry")).expect("log"))
        .spawn()
        .expect("member");
    let text = Rig::wait_for(&format!("`{phrase}` in the log of {name}"), TIMEOUT, || {
        let text = std::fs::read_to_string(node.log.with_extension("retry"))?;
        Ok(text.contains(phrase).then_some(text))
    });
    child.kill().expect("kill");
    child.wait().expect("wait");
    let text = text.unwrap_or_else(|error| {
        panic!(
            "{error:#}: {}",
            std::fs::read_to_string(node.log.with_extension("retry")).unwrap_or_default()
        )
    });
    println!("{}", text.lines().rfind(|line| line.contains(phrase)).unwrap_or_default());
    text
}

#[test]
#[ignore = "needs root"]
fn member_with_wrong_key_or_group_logs_reason_and_leaks_nothing() {
    let mut rig = Rig::up(&example_path("quickstart.yaml"), "wrongkey", Some(2)).expect("lab");
    let watch = rig.start_audit().expect("capture");
    let node = rig.lab.node("m-1").expect("node").clone();
    let directory = node.configuration.parent().expect("directory").to_owned();
    let correct_key = std::fs::read(directory.join("psk.key")).expect("key");
    std::fs::write(directory.join("psk.key"), "ab".repeat(32)).expect("write");
    restart_until_logged(&mut rig, "m-1", "refused our identity or credentials");
    std::fs::write(directory.join("psk.key"), correct_key).expect("write");

    let configuration = std::fs::read_to_string(&node.configuration).expect("configuration");
    std::fs::write(&node.configuration, configuration.replace("1234", "4321")).expect("write");
    restart_until_logged(&mut rig, "m-1", "does not know this group");
    std::fs::write(&node.configuration, configuration).expect("write");

    let (answered, _) = rig.ping_all().expect("ping");
    assert_eq!(answered, 0, "an unregistered member must fail closed");
    rig.heal("m-1").expect("heal");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    let audit = watch.finish().expect("capture");
    assert!(audit.has_passed_audit(), "{audit:?}");
}

/// Replaces the certificate and key of the member `m-1` with a pair issued by `ca`. Returns the
/// previous file contents.
fn replace_certificate(directory: &Path, ca: &Ca, last_day: Option<(i32, u8, u8)>) -> [Vec<u8>; 2] {
    let mut params =
        rcgen::CertificateParams::new(["m-1.member.getvpn".to_owned()]).expect("a name");
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::OrganizationName, LAB_ORGANIZATION);
    params.distinguished_name.push(rcgen::DnType::CommonName, "m-1");
    if let Some((year, month, day)) = last_day {
        params.not_after = rcgen::date_time_ymd(year, month, day);
    }
    let files = CERTIFICATE_FILES.map(|name| directory.join(name));
    let original = files.each_ref().map(|file| {
        let content = std::fs::read(file).expect("file");
        std::fs::remove_file(file).expect("remove");
        content
    });
    let key = rcgen::KeyPair::generate().expect("a key");
    let certificate = params.signed_by(&key, ca.issuer()).expect("certificate");
    for (file, text) in files.iter().zip([certificate.pem(), key.serialize_pem()]) {
        std::fs::write(file, text).expect("written");
    }
    original
}

/// Restores the original certificate, and asserts that the member works again.
fn restore_certificate(rig: &mut Rig, directory: &Path, original: [Vec<u8>; 2]) {
    for (name, content) in CERTIFICATE_FILES.iter().zip(original) {
        std::fs::write(directory.join(name), content).expect("write");
    }
    rig.heal("m-1").expect("heal");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
}

#[test]
#[ignore = "needs root"]
fn rejects_certificate_from_untrusted_ca() {
    let mut rig = Rig::up(&example_path("certificates.yaml"), "foreign", Some(2)).expect("lab");
    let node = rig.lab.node("m-1").expect("node").clone();
    let directory = node.configuration.parent().expect("directory").to_owned();
    let untrusted_ca = Ca::for_lab("somebody else").expect("authority");
    let original = replace_certificate(&directory, &untrusted_ca, None);
    restart_until_logged(&mut rig, "m-1", "refused our identity or credentials");
    restore_certificate(&mut rig, &directory, original);
}

#[test]
#[ignore = "needs root"]
fn rejects_expired_certificate_and_logs_expiry_date() {
    let mut rig = Rig::up(&example_path("certificates.yaml"), "expired", Some(2)).expect("lab");
    let ca = Ca::for_lab("trusted as well").expect("authority");
    let key_servers: Vec<_> =
        ["ks-0", "ks-1", "ks-2"].map(|name| rig.lab.node(name).expect("node").clone()).into();
    for node in &key_servers {
        let trust = node.configuration.parent().expect("directory").join("ike-ca.pem");
        let trusted_pem = std::fs::read_to_string(&trust).expect("trust anchors");
        std::fs::write(&trust, trusted_pem + &ca.certificate.to_pem()).expect("write");
        rig.kill(&node.name).expect("kill");
        rig.heal(&node.name).expect("heal");
    }
    let node = rig.lab.node("m-1").expect("node").clone();
    let directory = node.configuration.parent().expect("directory").to_owned();
    let original = replace_certificate(&directory, &ca, Some((2024, 5, 6)));
    restart_until_logged(&mut rig, "m-1", "refused our identity or credentials");
    // The key server may respond before it writes the log line, so poll.
    let log_line = Rig::wait_for("a key server to log the expired certificate", TIMEOUT, || {
        for node in &key_servers {
            let log = std::fs::read_to_string(&node.log)?;
            let mut lines = log.lines().filter(|line| line.contains("2024-05-06"));
            let line = lines.find(|line| line.contains("CN=m-1") && line.contains("expired"));
            if let Some(line) = line {
                return Ok(Some(line.to_owned()));
            }
        }
        Ok(None)
    });
    println!("{}", log_line.expect("a line in a log"));
    restore_certificate(&mut rig, &directory, original);
    // An unexpired certificate from the same CA is accepted.
    let original = replace_certificate(&directory, &ca, None);
    rig.kill("m-1").expect("kill");
    rig.heal("m-1").expect("heal");
    assert_eq!(rig.ping_all().expect("ping"), (2, 2));
    restore_certificate(&mut rig, &directory, original);
}
