//! Tests of the admin API's audit log and read-only access.

use crds::admin::client::ClientError;
use crds::admin::error::ErrorCode;
use crds::admin::request::{EvictRequest, RekeyRequest, SigningKeyExportRequest};
use key_servers::member::Member;
use key_servers::process::{Processes, start_with_voice_group};
use rcgen::DnType;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

const MEMBER: &str = "FQDN:m-1.member.getvpn";

/// Returns the last audit log line for a request whose path ends with `path`.
fn find_audit_line<'a>(log: &'a str, path: &str) -> &'a str {
    let request = format!("{path}\"");
    let mut lines = log.lines().rev();
    lines
        .find(|line| line.contains("code=\"admin_request\"") && line.contains(&request))
        .unwrap_or_else(|| panic!("no audit log line for {path}:\n{log}"))
}

fn evict_request(member: &str) -> EvictRequest {
    EvictRequest { member: member.to_owned() }
}

#[tokio::test]
async fn audit_log_records_client_request_and_result() {
    let mut servers = Processes::prepare(1);
    start_with_voice_group(&mut servers).await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &[0x0c; 32], 7, servers.ike_address(0));
    member.run_until("it is registered", |member| member.registrations == 1).await;
    let ann = servers.client_for_user(&[0], "ann", "administrators");
    ann.members("voice").await.expect("listed");
    let export = SigningKeyExportRequest { passphrase: "correct horse battery".to_owned() };
    ann.export_signing_key("voice", &export).await.expect("exported");
    ann.evict("voice", &evict_request("nobody\" result=made up"))
        .await
        .expect_err("no such member");
    let log = servers.wait_for_log(0, "made up").await;
    let rejected = find_audit_line(&log, "/evict");
    for part in [r#"object="nobody\" result=made up""#, r#"result="MemberNotFound""#] {
        assert!(rejected.contains(part), "{rejected}");
    }

    ann.evict("voice", &evict_request("nobody\n2026 ERROR forged"))
        .await
        .expect_err("a control character");
    assert!(!servers.wait_for_log(0, "BadRequest").await.contains("forged"));

    ann.evict("voice", &evict_request(MEMBER)).await.expect("evicted");
    let log = servers.wait_for_log(0, &format!("object=\"{MEMBER}\"")).await;
    for (path, object) in [("/signing-key/export", ""), ("/evict", MEMBER)] {
        let line = find_audit_line(&log, path);
        assert!(line.contains(object), "{line}");
        for part in [
            r#"subject="CN=ann,OU=administrators,O=getvpn""#,
            r#"peer="127.0.0.1:"#,
            r#"request="POST /v1/groups/voice/"#,
            r#"group="voice""#,
            r#"result="Done""#,
        ] {
            assert!(line.contains(part), "{line}");
        }
    }
    assert!(!log.contains("correct horse"));
    assert!(!log.contains("/members\""), "read requests must not be audited");
    let rekeyed = log.lines().find(|line| line.contains("reason=\"Eviction\""));
    let rekeyed = rekeyed.expect("a rekey");
    assert!(rekeyed.contains(&format!("evicted=\"{MEMBER}\"")), "{rekeyed}");
}

#[tokio::test]
async fn request_is_audited_when_client_disconnects_early() {
    let mut servers = Processes::prepare(1);
    // The audit log must be written even when the log level is `error`.
    servers.set_env("GETVPN_LOG", "error");
    start_with_voice_group(&mut servers).await;
    let mut stream = servers.connect_as_administrator(0).await;
    let path = "/v1/groups/voice/signing-key/rotate";
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: ks\r\ncontent-type: application/json\r\ncontent-length: 2\r\nexpect: 100-continue\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.expect("sent");
    // `100 Continue` shows that the handler is running. Key generation takes much longer than
    // detecting the disconnect that follows.
    let mut interim_response = [0; 25];
    stream.read_exact(&mut interim_response).await.expect("an answer");
    assert_eq!(&interim_response, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream.write_all(b"{}").await.expect("sent");
    stream.shutdown().await.expect("closed");
    drop(stream);
    let log = servers.wait_for_log(0, path).await;
    println!("{}", find_audit_line(&log, path));
}

#[tokio::test]
async fn read_only_client_cannot_make_changes_or_export_keys() {
    let mut servers = Processes::prepare(1);
    let administrator = start_with_voice_group(&mut servers).await;
    let reader = servers.client_for_user(&[0], "reader of voice", "readers");
    assert!(reader.status().await.expect("readable").knows_readers);
    let before = reader.group("voice").await.expect("readable");
    reader.members("voice").await.expect("readable");
    let policy = reader.policy("voice").await.expect("readable");
    let export = SigningKeyExportRequest { passphrase: "correct horse battery".to_owned() };
    let results = [
        reader.put_group(&policy).await.map(drop),
        reader.delete_group("voice").await,
        reader.rekey("voice", &RekeyRequest::default()).await.map(drop),
        reader.evict("voice", &evict_request(MEMBER)).await.map(drop),
        reader.export_signing_key("voice", &export).await.map(drop),
        reader.step_down().await,
        reader.remove_peer("ks-0").await,
    ];
    for result in results {
        let Err(ClientError::Refused { status, body }) = result else {
            panic!("{result:?}");
        };
        assert_eq!((status, body.code), (403, ErrorCode::Forbidden));
        assert!(body.message.contains("GROUP-admin"), "{}", body.message);
    }
    let after = administrator.group("voice").await.expect("it is there");
    assert_eq!(after.generation, before.generation);
    let log = servers.wait_for_log(0, "/v1/peers/ks-0").await;
    let forbidden_count = log.matches("result=\"Forbidden\"").count();
    assert_eq!(forbidden_count, 7, "{log}");
}

#[tokio::test]
async fn reader_subject_in_openssl_order_is_read_only() {
    let mut servers = Processes::prepare(1);
    start_with_voice_group(&mut servers).await;
    let subject = [
        (DnType::CommonName, "audit"),
        (DnType::OrganizationalUnitName, "readers"),
        (DnType::OrganizationName, "getvpn"),
    ];
    let reader = servers.client_with_subject(&[0], subject);
    let result = reader.delete_group("voice").await;
    assert!(matches!(result, Err(ClientError::Refused { status: 403, .. })), "{result:?}");
    reader.group("voice").await.expect("the group remains");
}
