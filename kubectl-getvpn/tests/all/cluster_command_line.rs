//! Tests that cluster commands follow kubectl's conventions for cluster selection, object names and
//! output formats.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::api_server::{Answer, ApiServer, group, list, missing};
use crate::command_line::{PLUGIN, finish};

const GROUPS: &str = "/apis/getvpn.dev/v1alpha1/namespaces/shop/getvpngroups";

/// Returns a plugin command configured to use `server`.
fn plugin(server: &ApiServer, arguments: &[&str]) -> Command {
    let mut command = Command::new(PLUGIN);
    command
        .args(arguments)
        .env("KUBECONFIG", server.kubeconfig(""));
    command
}

fn run(server: &ApiServer, arguments: &[&str]) -> (i32, String, String) {
    finish(&mut plugin(server, arguments))
}

/// Starts a mock API server with the given groups in namespace `shop`, and the group `lan` in
/// namespace `other`.
fn with_groups(names: &'static [&'static str]) -> ApiServer {
    ApiServer::start(move |line| {
        let here = names.iter().map(|name| group("shop", name));
        let here: Vec<Value> = here.collect();
        let path = line.split([' ', '?']).nth(1).unwrap_or_default();
        match path.strip_prefix(GROUPS) {
            Some("") => list(&here),
            Some(one) => {
                let found = names
                    .iter()
                    .find(|name| one.strip_prefix('/') == Some(**name));
                found.map_or_else(missing, |name| Some((200, group("shop", name))))
            }
            None if path.ends_with("/v1alpha1/getvpngroups") => {
                let there = [group("other", "lan")];
                list(&[here, there.to_vec()].concat())
            }
            None => list(&[]),
        }
    })
}

/// Serves `deployment/web` and its pods `web-0` and `web-1`. Only `web-1` has a running sidecar.
fn with_pods(line: &str) -> Answer {
    let pod = |name: &str| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "shop"}});
    let mut member = pod("web-1");
    member["status"] = json!({"initContainerStatuses": [{
        "name": "getvpn", "state": {"running": {}}, "image": "", "imageID": "", "ready": true, "restartCount": 0,
    }]});
    let path = line.split([' ', '?']).nth(1).unwrap_or_default();
    match path {
        "/apis/apps/v1/namespaces/shop/deployments/web" => Some((
            200,
            json!({
                "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
                "spec": {"selector": {"matchLabels": {"app": "web"}}},
            }),
        )),
        "/api/v1/namespaces/shop/pods" => list(&[pod("web-0"), member]),
        "/api/v1/pods" => list(&[pod("web-0"), member]),
        "/api/v1/namespaces/shop/pods/web-0" => Some((200, pod("web-0"))),
        "/api/v1/namespaces/shop/pods/web-1" => Some((200, member)),
        _ => missing(),
    }
}

#[test]
fn a_kubeconfig_is_found_as_kubectl_finds_it() {
    let server = with_groups(&["wan"]);
    let file = server.kubeconfig("");
    let file = file.to_str().expect("text");
    let arguments = ["groups", "-o", "name"];
    let listed = format!("/nowhere/a:{file}:/nowhere/b");
    let (code, said, errors) = finish(
        Command::new(PLUGIN)
            .args(arguments)
            .env("KUBECONFIG", listed),
    );
    assert_eq!((code, errors.as_str()), (0, ""));
    assert_eq!(said, "getvpngroup.getvpn.dev/wan\n");

    let mut named = Command::new(PLUGIN);
    named.args(arguments).args(["--kubeconfig", file]);
    let (code, _, errors) = finish(named.env("KUBECONFIG", "/nowhere"));
    assert_eq!((code, errors.as_str()), (0, ""));

    let (code, _, errors) = run(&server, &["groups", "--kubeconfig", "/nowhere/config"]);
    assert_eq!(code, 2, "an explicit --kubeconfig file must exist");
    assert!(errors.contains("/nowhere/config"), "{errors}");
}

#[test]
fn requests_are_made_as_another_user_and_in_the_groups_that_are_named() {
    let server = with_groups(&[]);
    let arguments = [
        "groups",
        "--as",
        "jo",
        "--as-group",
        "ops",
        "--as-group",
        "dev",
    ];
    let (code, _, errors) = run(&server, &arguments);
    assert_eq!(code, 0, "{errors}");
    let headers = server.requests.recv().expect("a request").headers;
    for header in [
        "impersonate-user: jo",
        "impersonate-group: ops",
        "impersonate-group: dev",
    ] {
        assert!(
            headers.iter().any(|it| it == header),
            "{header}: {headers:?}"
        );
    }
    let (code, _, errors) = run(&server, &["groups", "--as-group", "ops"]);
    assert_eq!(code, 2);
    assert!(errors.contains("needs --as"), "{errors}");
}

#[test]
fn an_api_server_that_does_not_answer_is_given_up_after_the_time_that_was_asked_for() {
    let server = ApiServer::start(|_| None);
    let (code, _, errors) = run(&server, &["groups", "--request-timeout", "50ms"]);
    assert_eq!(code, 1);
    assert!(errors.contains("silent for 50ms"), "{errors}");
    for wrong in [
        "soon",
        "",
        "5x",
        "1m30",
        "1.2.3s",
        "5 s",
        "1m-5s",
        "99999999999999999999h",
    ] {
        let (code, _, errors) = run(&server, &["groups", "--request-timeout", wrong]);
        assert_eq!(code, 2, "{wrong}: {errors}");
    }
    let server = with_groups(&["wan"]);
    for right in ["0", "90", "1m30s", "1.5h", "99999h"] {
        let (code, _, errors) = run(&server, &["groups", "--request-timeout", right]);
        assert_eq!((code, errors.as_str()), (0, ""), "{right}");
    }
}

#[test]
fn a_proxy_is_taken_from_the_kubeconfig_and_from_the_environment() {
    let server = with_groups(&["wan"]);
    let proxy = format!("http://{}", server.address);
    let through = |command: &mut Command| {
        command.env_remove("NO_PROXY").env_remove("no_proxy");
        let (code, said, errors) = finish(command);
        assert_eq!((code, errors.as_str()), (0, ""));
        assert_eq!(said, "getvpngroup.getvpn.dev/wan\n");
        let lines: Vec<String> = server.requests.try_iter().map(|it| it.line).collect();
        assert!(lines[0].starts_with("CONNECT "), "{lines:?}");
    };
    let arguments = ["groups", "-o", "name"];
    through(plugin(&server, &arguments).env("HTTPS_PROXY", &proxy));
    let file = server.kubeconfig(&format!(", proxy-url: '{proxy}'"));
    through(Command::new(PLUGIN).args(arguments).env("KUBECONFIG", file));
}

#[test]
fn pods_are_named_as_kubectl_names_them() {
    for (named, meant) in [
        ("web-0", "web-0"),
        ("pod/web-0", "web-0"),
        ("deployment/web", "web-1"),
        ("deploy/web", "web-1"),
        ("deployment.apps/web", "web-1"),
    ] {
        let server = ApiServer::start(with_pods);
        let (_, _, errors) = run(&server, &["encrypt-status", named]);
        let asked = format!("/api/v1/namespaces/shop/pods/{meant}/exec?");
        let lines: Vec<String> = server.requests.try_iter().map(|it| it.line).collect();
        assert!(
            lines.iter().any(|it| it.contains(&asked)),
            "{named}: {lines:?} {errors}"
        );
    }
    let server = ApiServer::start(with_pods);
    let (code, _, errors) = run(&server, &["encrypt-status", "node/one"]);
    assert_eq!(code, 2);
    assert!(errors.contains("unsupported kind"), "{errors}");
}

#[test]
fn status_needs_no_name_where_there_is_one_group() {
    let (_, said, errors) = run(&with_groups(&["wan"]), &["status", "-o", "json"]);
    assert!(said.contains("\"name\": \"wan\""), "{said} {errors}");
    let (code, _, errors) = run(&with_groups(&["wan", "branches"]), &["status"]);
    assert_eq!(code, 2);
    assert!(errors.contains("name one of branches, wan"), "{errors}");
    let (code, _, errors) = run(&with_groups(&[]), &["status"]);
    assert_eq!(code, 2);
    assert!(errors.contains("groups -A"), "{errors}");
}

#[test]
fn groups_in_yaml_are_what_kubectl_apply_takes() {
    let server = with_groups(&["wan", "branches"]);
    let (code, said, _) = run(&server, &["groups", "-o", "yaml"]);
    assert_eq!(code, 0);
    for own in [
        "ready",
        "senderIDsLeft",
        "managedFields",
        "resourceVersion: '5'",
        "uid",
    ] {
        assert!(!said.contains(own), "{own}: {said}");
    }
    let all: Value = serde_saphyr::from_str(&said).expect("YAML");
    assert_eq!(all["kind"], "List");
    assert_eq!(all["items"][1]["metadata"]["name"], "branches");
    let (_, said, _) = run(&server, &["groups", "getvpngroup/wan", "-o", "yaml"]);
    let one: Value = serde_saphyr::from_str(&said).expect("YAML");
    assert_eq!(one["kind"], "GetVpnGroup");
    let metadata = json!({"name": "wan", "namespace": "shop"});
    assert_eq!(one["metadata"], metadata);
}

#[test]
fn groups_in_json_have_all_fields_in_a_list_or_in_an_array() {
    let server = with_groups(&["wan", "branches"]);
    let json = |arguments: &[&str]| -> Value {
        let (_, said, errors) = run(&server, &[&["groups", "-o", "json"], arguments].concat());
        serde_json::from_str(&said).expect(&errors)
    };
    let (list, array) = (json(&[]), json(&["--array"]));
    assert_eq!(list["items"], array);
    for group in [&array[0], &json(&["wan"]), &json(&["wan", "--array"])[0]] {
        for field in [
            "/ready",
            "/senderIDsLeft",
            "/metadata/uid",
            "/metadata/resourceVersion",
        ] {
            assert!(group.pointer(field).is_some(), "{field}: {group}");
        }
    }
}

#[test]
fn an_empty_list_says_where_it_looked() {
    let server = with_groups(&[]);
    let (code, _, errors) = run(&server, &["groups"]);
    assert_eq!(code, 0);
    assert_eq!(
        errors,
        "there are no groups in namespace `shop`; use -A to list all namespaces\n"
    );
    let (_, said, errors) = run(&server, &["groups", "-o", "json"]);
    let none: Value = serde_json::from_str(&said).expect("JSON");
    assert_eq!(none["items"], json!([]));
    assert_eq!(errors, "");
}

#[test]
fn a_watched_list_goes_on_with_what_changes() {
    let changed = Arc::new(AtomicBool::new(false));
    let server = ApiServer::start(move |line| {
        let mut wan = group("shop", "wan");
        if line.contains("watch=true") {
            // The first watch request gets one event. Later watch requests hang.
            let first = !changed.swap(true, Ordering::SeqCst);
            return first.then(|| (200, json!({"type": "MODIFIED", "object": wan})));
        }
        if changed.load(Ordering::SeqCst) {
            wan["status"] = json!({"keyServers": {"primary": "wan-ks-1"}});
        }
        list(&[wan, group("shop", "lan")])
    });
    let mut plugin = plugin(&server, &["groups", "--watch"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the plugin runs");
    let mut lines = BufReader::new(plugin.stdout.take().expect("piped")).lines();
    let mut next = || lines.next().expect("a line").expect("text");
    assert!(next().starts_with("NAMESPACE"));
    assert!(!next().contains("wan-ks-1"));
    assert!(next().contains("lan"));
    assert!(
        next().contains("wan-ks-1"),
        "only the changed row is printed"
    );
    plugin.kill().expect("the plugin is still running");
    plugin.wait().expect("the plugin exits");
}

#[test]
fn a_name_that_does_not_exist_comes_with_the_one_that_was_meant() {
    let server = with_groups(&["branches"]);
    let (code, _, errors) = run(&server, &["status", "brunches"]);
    assert_eq!(code, 2);
    assert!(errors.contains("did you mean `branches`?"), "{errors}");
    let (_, _, errors) = run(&server, &["status", "lan"]);
    assert!(errors.contains("add `-n other`"), "{errors}");
    let (_, _, errors) = run(&server, &["stauts", "lan"]);
    assert!(errors.contains("'status'"), "{errors}");
    let server = ApiServer::start(with_pods);
    let (_, _, errors) = run(&server, &["encrypt-status", "wbe-0"]);
    assert!(errors.contains("did you mean `web-0`?"), "{errors}");
}

#[test]
fn what_the_api_server_says_is_told_without_debug_output() {
    let server = ApiServer::start(|_| {
        let message = "groups are forbidden";
        Some((
            403,
            json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "reason": "Forbidden", "code": 403}),
        ))
    });
    let (code, _, errors) = run(&server, &["groups"]);
    assert_eq!(code, 1);
    assert_eq!(errors, "error: cannot list groups: groups are forbidden\n");
    // Bind a port without listening, so that connections to it are refused.
    let port = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
    let port = port.expect("a socket");
    let any: std::net::SocketAddr = "127.0.0.1:0".parse().expect("an address");
    port.bind(&any.into()).expect("bound");
    let address = port.local_addr().expect("bound").as_socket();
    let address = address.expect("an IP address");
    let file = server.kubeconfig("");
    let text = std::fs::read_to_string(&file).expect("kubeconfig");
    let text = text.replace(&server.address.to_string(), &address.to_string());
    std::fs::write(&file, text).expect("written");
    let (_, _, errors) = finish(Command::new(PLUGIN).arg("groups").env("KUBECONFIG", file));
    assert!(errors.contains("Connection refused"), "{errors}");
    assert!(errors.contains(&address.to_string()), "{errors}");
}

#[test]
fn names_are_completed_from_the_cluster_that_the_line_names() {
    let server = with_groups(&["wan", "branches"]);
    let file = server.kubeconfig("");
    let file = format!("--kubeconfig={}", file.display());
    let complete = |words: &[&str]| {
        let mut command = Command::new(PLUGIN);
        command.args(["completion", "kubectl", "--"]).args(words);
        finish(command.env("KUBECONFIG", "/nowhere")).1
    };
    assert_eq!(complete(&[&file, "status", ""]), "wan\nbranches\n:4\n");
    assert_eq!(complete(&[&file, "rekey", "w"]), "wan\n:4\n");
    assert_eq!(
        complete(&[&file, "reregister", "--group", "b"]),
        "branches\n:4\n"
    );
    assert_eq!(complete(&[&file, "lab", "rekey", ""]), ":4\n");
    assert_eq!(complete(&["status", ""]), ":4\n");
}

#[test]
fn policies_that_let_encrypted_packets_through_are_printed_as_kubectl_takes_them() {
    let server = ApiServer::start(|line| {
        let path = line.split([' ', '?']).nth(1).unwrap_or_default();
        let own = json!({ "app.kubernetes.io/name": "getvpn" });
        let policy = |name: &str, labels: &Value| {
            json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": { "name": name, "namespace": "shop", "labels": labels },
                "spec": { "podSelector": {}, "ingress": [] },
            })
        };
        match path {
            "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies" => {
                list(&[policy("closed", &json!({})), policy("wan-ks", &own)])
            }
            _ => list(&[]),
        }
    });
    let (code, said, errors) = run(&server, &["network-policies", "-o", "json"]);
    assert_eq!(code, 0, "{errors}");
    let said: Value = serde_json::from_str(&said).expect("JSON");
    let items = said["items"].as_array().expect("a list");
    assert_eq!(items.len(), 1, "getvpn's own policies get no companion");
    assert_eq!(items[0]["kind"], "NetworkPolicy");
    assert_eq!(items[0]["metadata"]["name"], "getvpn-closed");
    assert_eq!(items[0]["metadata"]["namespace"], "shop");
    // Expect a note, because no GroupMember enforces NetworkPolicies on the decrypted traffic.
    assert!(errors.contains("networkPolicies: Enforce"), "{errors}");

    let (_, said, _) = run(&server, &["netpol"]);
    assert!(said.contains("kind: List"), "{said}");
}

#[test]
fn diagnose_reports_an_invalid_group_and_checks_the_others() {
    let server = ApiServer::start(|line| {
        if line.contains(GROUPS) {
            let mut invalid = group("shop", "lan");
            invalid["spec"]["rekey"] = json!({"transport": "Anycast"});
            list(&[invalid, group("shop", "wan")])
        } else {
            list(&[])
        }
    });
    let (code, stdout, stderr) = run(&server, &["diagnose"]);
    assert_eq!(code, 3, "{stderr}");
    for expected in ["GetVpnGroup/lan  ParseFailed", "Anycast", "GetVpnGroup/wan"] {
        assert!(stdout.contains(expected), "{stdout}");
    }
}
