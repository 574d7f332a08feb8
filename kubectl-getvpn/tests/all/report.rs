//! `edges` and `report`, on statuses from a mock API server.

mod history;
mod rendering;

use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::api_server::{ApiServer, group, list};
use crate::cluster_command_line::run;

fn edge(workload: &str, direction: &str, peer: &str, treatment: &str, bytes: u64) -> Value {
    json!({
        "workload": workload, "direction": direction, "peerKind": "Workload", "peer": peer, "protocolNumber": 6, "port": 80,
        "treatment": treatment, "exception": (treatment == "Exception").then_some("bypass metrics"), "bytes": bytes,
    })
}

fn member(namespace: &str, edges: &[Value]) -> Value {
    let now = runtime::clock::since_epoch().as_secs().cast_signed();
    let [since, until] =
        [now - 3000, now].map(|it| Timestamp::from_second(it).expect("a time").to_string());
    json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember", "metadata": { "name": "pods", "namespace": namespace },
        "spec": { "groupRef": { "name": "wan", "namespace": "shop" }, "podSelector": {}, "bypass": [{ "name": "metrics", "protocol": "TCP" }] },
        "status": { "traffic": {
            "sinceTime": since, "updateTime": until, "reporting": 2, "silent": 0, "edges": edges,
            "evidence": { "sinceTime": since, "untilTime": until, "versions": [{ "version": "0.9.1", "members": 2 }] },
        } },
    })
}

fn serve(members: Vec<Value>) -> ApiServer {
    ApiServer::start(move |line| {
        let path: Vec<_> = line.split([' ', '?']).nth(1).unwrap_or_default().split('/').collect();
        match path[..] {
            [.., "groupmembers"] => list(&members),
            [.., "getvpngroups"] => list(&[group("shop", "wan"), group("other", "lan")]),
            [.., namespace, "getvpngroups", name] => Some((200, group(namespace, name))),
            [.., "secrets", _] => crate::api_server::not_found(),
            _ => list(&[]),
        }
    })
}

fn shop() -> Vec<Value> {
    vec![
        member("front", &[edge("web", "Outbound", "shop/api", "Encrypted", 900_000)]),
        member(
            "shop",
            &[
                edge("api", "Inbound", "front/web", "Encrypted", 1_000_000),
                edge("api", "Inbound", "tools/scraper", "Exception", 1),
            ],
        ),
    ]
}

#[test]
fn conversation_counts_once_and_plaintext_is_not_rounded_away() {
    let (code, output, errors) = run(&serve(shop()), &["edges", "-A"]);
    let expected = "\
CLIENT         SERVER    PORT    VOLUME  VERDICT    REASON
front/web      shop/api  80/TCP  1.0 MB  encrypted  -
tools/scraper  shop/api  80/TCP  1 B     plaintext  bypass metrics

Yes: every pod in scope is a member, and all traffic between them was encrypted.
4 members reported from ";
    assert!(code == 0 && output.starts_with(expected), "{output}{errors}");
    let (_, output, _) = run(&serve(shop()), &["edges", "-A", "-ojson"]);
    assert!(output.contains("4 members encrypted 99.9 % of 1.0 MB"));
}

#[test]
fn check_members_follows_only_the_verdict() {
    let time = "2020-01-01T00:00:00Z";
    let finding = json!([{ "name": "api", "lastTime": time }]);
    let exception = json!([{
        "name": "api", "lastTime": time, "peer": "data/db", "treatment": "Exception", "exception": "bypass backup",
    }]);
    for (field, value, answer, expected) in [
        ("hostNetwork", json!(["agent"]), "yes", "with `hostNetwork`: agent"),
        ("optedOut", json!(["old"]), "yes", "that opted out: old"),
        ("leftOut", finding.clone(), "no", "without a member: api"),
        ("plaintext", exception, "no", "with data/db (bypass backup)"),
        ("missing", finding, "unknown", "did not report: api"),
        ("untilTime", json!(time), "unknown", "has just begun"),
    ] {
        let mut members = shop();
        members[1]["status"]["traffic"]["evidence"][field] = value;
        let server = serve(members);
        for check in ["--check", "--check=members"] {
            let (code, output, errors) = run(&server, &["report", check]);
            assert_eq!(code, if answer == "yes" { 0 } else { 3 }, "{errors}");
            assert!(output.contains(expected), "{output}");
        }
        for (command, pointer) in [
            (&["report"][..], "/membersEncrypted/answer"),
            (&["edges", "-A"], "/membersEncrypted/answer"),
            (&["status", "wan"], "/encryption/membersEncrypted/answer"),
        ] {
            let (_, output, _) = run(&server, &[command, &["-ojson"]].concat());
            let object: Value = serde_json::from_str(&output).expect("JSON");
            assert_eq!(object.pointer(pointer), Some(&json!(answer)), "{command:?}");
        }
    }
}

#[test]
fn check_waits_for_a_first_period() {
    let mut early = member("shop", &[]);
    let evidence = &mut early["status"]["traffic"]["evidence"];
    evidence["sinceTime"] = evidence["untilTime"].clone();
    let requests = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let server = ApiServer::start(move |line| {
        if !line.contains("/groupmembers") {
            return list(&[]);
        }
        let is_first = requests.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0;
        list(&[if is_first { early.clone() } else { member("shop", &[]) }])
    });
    let (code, output, errors) = run(&server, &["report", "--check=members", "-n", "shop"]);
    assert!(code == 0 && errors.contains("waiting for the first counts"), "{output}{errors}");
}

#[test]
fn an_ingress_is_listed_apart_and_fails_only_the_whole_check() {
    let mut members = shop();
    members[1]["status"]["traffic"]["edges"][1] =
        edge("api", "Inbound", "ingress/nginx", "Outsider", 5);
    let server = serve(members);
    let (code, output, _) = run(&server, &["report", "--check=members"]);
    let remedy = "5 B     `protect namespace ingress`, or allow it in `bypassPods`";
    assert!(code == 0 && output.contains(remedy), "{output}");
    let explanation = "The check fails although the verdict is yes";
    assert!(!output.contains(explanation), "{output}");
    let (code, output, _) = run(&server, &["report", "--check"]);
    assert!(code == 3 && output.contains(explanation), "{output}");
    let (_, output, _) = run(&server, &["status", "wan"]);
    assert!(output.contains("not encrypted: ingress/nginx to shop/api."), "{output}");
    let report: Value = serde_json::from_str(&run(&server, &["report", "-ojson"]).1).expect("JSON");
    assert_eq!(report["border"][0]["client"]["name"], "nginx");
    assert_eq!(report["cluster"], "test");
    let versions = report["versions"]["items"].as_array().expect("a list");
    let expected = json!({ "program": "members of shop/wan", "version": "0.9.1", "count": 4 });
    assert!(versions.contains(&expected), "{versions:?}");
}

#[test]
fn check_fails_for_unexplained_plaintext_and_for_missing_data() {
    for (field, value, expected_code, expected) in [
        ("/edges/1/treatment", json!("NetworkPolicy"), 0, "Yes: "),
        ("/edges/1/treatment", json!("Outsider"), 3, "crosses the border"),
        ("/edges/1/treatment", json!("Unclassified"), 3, "crosses the border"),
        ("/silent", json!(1), 3, "shop/pods: 1 member did not report"),
        ("/updateTime", json!("2020-01-01T00:00:00Z"), 3, "last updated it at 2020"),
        ("/evidence", Value::Null, 3, "the operator is too old"),
        ("", Value::Null, 3, "shop/pods: no counts"),
    ] {
        let mut members = shop();
        *members[1]["status"]["traffic"].pointer_mut(field).expect(field) = value;
        let server = serve(members);
        let (code, output, errors) = run(&server, &["report", "--check"]);
        assert!(code == expected_code && output.contains(expected), "{code} {output}{errors}");
        let (code, output, _) = run(&server, &["report", "-o", "json"]);
        let report: Value = serde_json::from_str(&output).expect("JSON");
        assert_eq!((code, &report["passed"]), (0, &json!(expected_code == 0)));
        assert_eq!(report["exceptions"]["items"][0]["setIn"], "GroupMember front/pods, shop/pods");
        assert!(report["keys"]["errors"][0].is_string());
    }
    assert_eq!(run(&serve(Vec::new()), &["report", "--check"]).0, 3);
}

#[test]
fn status_starts_with_encryption_for_each_group() {
    let (_, output, errors) = run(&serve(shop()), &["status", "-A"]);
    assert!(output.starts_with("Encryption\n  Verdict  Yes: "), "{output}{errors}");
    assert!(
        output.contains("\nEncryption\n  Verdict  Unknown: ") && output.contains("other/lan"),
        "{output}"
    );
}

#[test]
fn formats_of_other_commands_are_refused() {
    for arguments in
        [["groups", "-odot"], ["edges", "-oa.html"], ["report", "-omermaid"], ["report", "-oa.pdf"]]
    {
        assert_eq!(run(&serve(shop()), &arguments).0, 2, "{arguments:?}");
    }
}
