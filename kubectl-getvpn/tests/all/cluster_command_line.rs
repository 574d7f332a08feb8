//! Tests that cluster commands follow kubectl's conventions for cluster selection, object names and
//! output formats.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use crate::api_server::{ApiServer, MockResponse, group, list, not_found};
use crate::command_line::{PLUGIN, run_to_completion};

const GROUPS_PATH: &str = "/apis/getvpn.dev/v1alpha1/namespaces/shop/getvpngroups";

/// Returns a plugin command configured to use `server`.
fn plugin(server: &ApiServer, arguments: &[&str]) -> Command {
    let mut command = Command::new(PLUGIN);
    command.args(arguments).env("KUBECONFIG", server.kubeconfig(""));
    command
}

pub(crate) fn run(server: &ApiServer, arguments: &[&str]) -> (i32, String, String) {
    run_to_completion(&mut plugin(server, arguments))
}

/// Starts a mock API server with the given groups in namespace `shop`, and the group `lan` in
/// namespace `other`.
fn server_with_groups(names: &'static [&'static str]) -> ApiServer {
    ApiServer::start(move |line| {
        let in_shop = names.iter().map(|name| group("shop", name));
        let in_shop: Vec<Value> = in_shop.collect();
        let path = line.split([' ', '?']).nth(1).unwrap_or_default();
        match path.strip_prefix(GROUPS_PATH) {
            Some("") => list(&in_shop),
            Some(one) => {
                let found = names.iter().find(|name| one.strip_prefix('/') == Some(**name));
                found.map_or_else(not_found, |name| Some((200, group("shop", name))))
            }
            None if path.ends_with("/v1alpha1/getvpngroups") => {
                let in_other = [group("other", "lan")];
                list(&[in_shop, in_other.to_vec()].concat())
            }
            None if path.contains("/pods/") => not_found(),
            None => list(&[]),
        }
    })
}

/// Serves `deployment/web` and its pods `web-0` and `web-1`. Only `web-1` has a running sidecar.
fn serve_pods(line: &str) -> MockResponse {
    let pod = |name: &str| json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "shop"}, "spec": {"containers": [{"name": if name == "db" { "db" } else { "getvpn" }}]}});
    let mut member = pod("web-1");
    member["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": "1", "controller": true}]);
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
        "/api/v1/namespaces/shop" | "/api/v1/namespaces/other" => {
            Some((200, json!({"metadata": {}})))
        }
        "/api/v1/namespaces/shop/pods" => list(&[pod("web-0"), member]),
        "/api/v1/pods" => list(&[pod("web-0"), member]),
        "/api/v1/namespaces/shop/pods/db" => Some((200, pod("db"))),
        "/api/v1/namespaces/shop/pods/web-0" => Some((200, pod("web-0"))),
        "/api/v1/namespaces/shop/pods/web-1" => Some((200, member)),
        _ => not_found(),
    }
}

#[test]
fn kubeconfig_lookup_matches_kubectl() {
    let server = server_with_groups(&["wan"]);
    let file = server.kubeconfig("");
    let file = file.to_str().expect("text");
    let arguments = ["groups", "-o", "name"];
    let listed = format!("/nowhere/a:{file}:/nowhere/b");
    let (code, stdout, stderr) =
        run_to_completion(Command::new(PLUGIN).args(arguments).env("KUBECONFIG", listed));
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert_eq!(stdout, "getvpngroup.getvpn.dev/wan\n");

    let mut named = Command::new(PLUGIN);
    named.args(arguments).args(["--kubeconfig", file]);
    let (code, _, stderr) = run_to_completion(named.env("KUBECONFIG", "/nowhere"));
    assert_eq!((code, stderr.as_str()), (0, ""));

    let (code, _, stderr) = run(&server, &["groups", "--kubeconfig", "/nowhere/config"]);
    assert_eq!(code, 2, "an explicit --kubeconfig file must exist");
    assert!(stderr.contains("/nowhere/config"), "{stderr}");
}

#[test]
fn sends_impersonation_headers() {
    let server = server_with_groups(&[]);
    let arguments = ["groups", "--as", "jo", "--as-group", "ops", "--as-group", "dev"];
    let (code, _, stderr) = run(&server, &arguments);
    assert_eq!(code, 0, "{stderr}");
    let headers = server.requests.recv().expect("a request").headers;
    for header in ["impersonate-user: jo", "impersonate-group: ops", "impersonate-group: dev"] {
        assert!(headers.iter().any(|it| it == header), "{header}: {headers:?}");
    }
    let (code, _, stderr) = run(&server, &["groups", "--as-group", "ops"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("needs --as"), "{stderr}");
}

#[test]
fn request_timeout_is_parsed_and_enforced() {
    let server = ApiServer::start(|_| None);
    let (code, _, stderr) = run(&server, &["groups", "--request-timeout", "50ms"]);
    assert_eq!(code, 1);
    assert!(stderr.contains("within 50ms"), "{stderr}");
    for invalid in ["soon", "", "5x", "1m30", "1.2.3s", "5 s", "1m-5s", "99999999999999999999h"] {
        let (code, _, stderr) = run(&server, &["groups", "--request-timeout", invalid]);
        assert_eq!(code, 2, "{invalid}: {stderr}");
    }
    let server = server_with_groups(&["wan"]);
    for valid in ["0", "90", "1m30s", "1.5h", "99999h"] {
        let (code, _, stderr) = run(&server, &["groups", "--request-timeout", valid]);
        assert_eq!((code, stderr.as_str()), (0, ""), "{valid}");
    }
}

#[test]
fn a_proxy_is_taken_from_the_kubeconfig_and_from_the_environment() {
    let server = server_with_groups(&["wan"]);
    let proxy = format!("http://{}", server.address);
    let assert_proxied = |command: &mut Command| {
        command.env_remove("NO_PROXY").env_remove("no_proxy");
        let (code, stdout, stderr) = run_to_completion(command);
        assert_eq!((code, stderr.as_str()), (0, ""));
        assert_eq!(stdout, "getvpngroup.getvpn.dev/wan\n");
        let lines: Vec<String> = server.requests.try_iter().map(|it| it.line).collect();
        assert!(lines[0].starts_with("CONNECT "), "{lines:?}");
    };
    let arguments = ["groups", "-o", "name"];
    assert_proxied(plugin(&server, &arguments).env("HTTPS_PROXY", &proxy));
    let file = server.kubeconfig(&format!(", proxy-url: '{proxy}'"));
    assert_proxied(Command::new(PLUGIN).args(arguments).env("KUBECONFIG", file));
}

#[test]
fn resolves_pod_and_workload_references() {
    for (named, expected_pod) in [
        ("web-0", "web-0"),
        ("pod/web-0", "web-0"),
        ("deployment/web", "web-1"),
        ("deploy/web", "web-1"),
        ("deployment.apps/web", "web-1"),
    ] {
        let server = ApiServer::start(serve_pods);
        let (_, _, stderr) = run(&server, &["encrypt-status", named]);
        let exec_path = format!("/api/v1/namespaces/shop/pods/{expected_pod}/exec?");
        let lines: Vec<String> = server.requests.try_iter().map(|it| it.line).collect();
        assert!(lines.iter().any(|it| it.contains(&exec_path)), "{named}: {lines:?} {stderr}");
    }
    let server = ApiServer::start(serve_pods);
    let (code, _, stderr) = run(&server, &["encrypt-status", "node/one"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("unsupported kind"), "{stderr}");
    let (_, _, stderr) = run(&server, &["explain", "shop/web-1", "10.0.0.1", "-n", "other"]);
    assert!(stderr.contains("pod `web-1` has no address yet"), "{stderr}");
}

#[test]
fn commands_accept_the_names_that_others_print() {
    for command in ["encrypt-status", "reregister", "logs"] {
        let (_, _, stderr) = run(&ApiServer::start(serve_pods), &[command, "shop/db"]);
        assert!(stderr.contains("shop/db is not a member"), "{command}: {stderr}");
        for (named, pod) in [
            ("shop/web", "web-1"),
            ("shop/web-0", "web-0"),
            ("FQDN:web-0.shop.member.getvpn", "web-0"),
            ("shop/deployment/web", "web-1"),
        ] {
            let server = ApiServer::start(serve_pods);
            let (_, _, stderr) = run(&server, &[command, named, "-n", "other"]);
            let path = format!("/api/v1/namespaces/shop/pods/{pod}/");
            let lines: Vec<String> = server.requests.try_iter().map(|it| it.line).collect();
            assert!(lines.iter().any(|it| it.contains(&path)), "{command} {named}: {stderr}");
        }
    }
    for line in ["status", "migration", "rekey", "sa", "rsa show", "logs", "reregister --group"] {
        let server = server_with_groups(&["wan"]);
        let arguments: Vec<_> = line.split(' ').chain(["shop/wan", "-n", "other"]).collect();
        let (_, _, stderr) = run(&server, &arguments);
        let lines: Vec<String> = server.requests.try_iter().map(|it| it.line).collect();
        assert!(lines.iter().any(|it| it.contains(GROUPS_PATH)), "{line}: {stderr}");
        assert!(!lines.iter().any(|it| it.contains("/other/")), "{line}: {lines:?}");
    }
}

#[test]
fn a_group_member_stands_for_its_group() {
    let server = ApiServer::start(|line| {
        let member = json!({
            "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember",
            "metadata": {"name": "protected", "namespace": "shop"},
            "spec": {"groupRef": {"name": "lan", "namespace": "other"}},
        });
        match line.split([' ', '?']).nth(1).unwrap_or_default() {
            path if path.ends_with("/groupmembers") => list(&[member]),
            path if path.ends_with("/groupmembers/protected") => Some((200, member)),
            _ => not_found(),
        }
    });
    for command in ["migration", "logs"] {
        for named in ["shop/protected", "groupmember/protected"] {
            let (_, _, stderr) = run(&server, &[command, named]);
            assert!(stderr.contains("using group other/lan"), "{command} {named}: {stderr}");
        }
    }
}

#[test]
fn a_host_with_a_namespace_is_not_looked_for_elsewhere() {
    let server = ApiServer::start(|line| {
        if !line.contains("/groupmembers?") {
            return not_found();
        }
        let host = json!({
            "addresses": ["192.0.2.40"], "podNetworks": ["10.244.0.0/16"],
            "token": {"sha256": "ab".repeat(32), "expiryTime": "2100-01-01T00:00:00Z"},
        });
        list(&[json!({
            "apiVersion": "getvpn.dev/v1alpha1", "kind": "GroupMember",
            "metadata": {"name": "db", "namespace": "other"},
            "spec": {"groupRef": {"name": "lan"}, "host": host},
        })])
    });
    for (named, is_found) in [("db", true), ("other/db", true), ("shop/db", false)] {
        let (_, _, stderr) = run(&server, &["member", "remove", named]);
        assert_eq!(!stderr.contains("there is no host"), is_found, "{named}: {stderr}");
    }
}

#[test]
fn status_defaults_to_the_only_group() {
    let (_, stdout, stderr) = run(&server_with_groups(&["wan"]), &["status", "-o", "json"]);
    assert!(stdout.contains("\"name\": \"wan\""), "{stdout} {stderr}");
    let (code, _, stderr) = run(&server_with_groups(&["wan", "branches"]), &["status"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("specify one of branches, wan"), "{stderr}");
    let (code, _, stderr) = run(&server_with_groups(&[]), &["status"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("groups -A"), "{stderr}");
}

#[test]
fn group_yaml_is_valid_for_kubectl_apply() {
    let server = server_with_groups(&["wan", "branches"]);
    let (code, stdout, _) = run(&server, &["groups", "-o", "yaml"]);
    assert_eq!(code, 0);
    for field in ["ready", "senderIDsLeft", "managedFields", "resourceVersion: '5'", "uid"] {
        assert!(!stdout.contains(field), "{field}: {stdout}");
    }
    let all: Value = serde_saphyr::from_str(&stdout).expect("YAML");
    assert_eq!(all["kind"], "List");
    assert_eq!(all["items"][1]["metadata"]["name"], "branches");
    let (_, stdout, _) = run(&server, &["groups", "getvpngroup/wan", "-o", "yaml"]);
    let one: Value = serde_saphyr::from_str(&stdout).expect("YAML");
    assert_eq!(one["kind"], "GetVpnGroup");
    let metadata = json!({"name": "wan", "namespace": "shop"});
    assert_eq!(one["metadata"], metadata);
}

#[test]
fn groups_in_json_have_all_fields_in_a_list_or_in_an_array() {
    let server = server_with_groups(&["wan", "branches"]);
    let json = |arguments: &[&str]| -> Value {
        let (_, stdout, stderr) = run(&server, &[&["groups", "-o", "json"], arguments].concat());
        serde_json::from_str(&stdout).expect(&stderr)
    };
    let list = json(&[]);
    let array = json(&["--array"]);
    assert_eq!(list["items"], array);
    for group in [&array[0], &json(&["wan"]), &json(&["wan", "--array"])[0]] {
        for field in ["/ready", "/senderIDsLeft", "/metadata/uid", "/metadata/resourceVersion"] {
            assert!(group.pointer(field).is_some(), "{field}: {group}");
        }
    }
}

#[test]
fn empty_list_reports_the_searched_namespace() {
    let server = server_with_groups(&[]);
    let (code, _, stderr) = run(&server, &["groups"]);
    assert_eq!(code, 0);
    assert_eq!(stderr, "there are no groups in namespace `shop`; use -A to list all namespaces\n");
    let (_, stdout, stderr) = run(&server, &["groups", "-o", "json"]);
    let none: Value = serde_json::from_str(&stdout).expect("JSON");
    assert_eq!(none["items"], json!([]));
    assert_eq!(stderr, "");
}

#[test]
fn watch_prints_changed_rows() {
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
    assert!(next().contains("wan-ks-1"), "only the changed row is printed");
    plugin.kill().expect("the plugin is still running");
    plugin.wait().expect("the plugin exits");
}

#[test]
fn unknown_name_gets_a_suggestion() {
    let server = server_with_groups(&["branches"]);
    let (code, _, stderr) = run(&server, &["status", "brunches"]);
    assert_eq!(code, 2);
    assert!(stderr.contains("did you mean `branches`?"), "{stderr}");
    let (_, _, stderr) = run(&server, &["status", "lan"]);
    assert!(stderr.contains("add `-n other`"), "{stderr}");
    let (_, _, stderr) = run(&server, &["stauts", "lan"]);
    assert!(stderr.contains("'status'"), "{stderr}");
    let server = ApiServer::start(serve_pods);
    let (_, _, stderr) = run(&server, &["encrypt-status", "wbe-0"]);
    assert!(stderr.contains("did you mean `web-0`?"), "{stderr}");
}

#[test]
fn api_errors_are_printed_without_debug_formatting() {
    let server = ApiServer::start(|_| {
        let message = "groups are forbidden";
        Some((
            403,
            json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "reason": "Forbidden", "code": 403}),
        ))
    });
    let (code, _, stderr) = run(&server, &["groups"]);
    assert_eq!(code, 1);
    assert_eq!(
        stderr,
        "error: cannot list groups: groups are forbidden; ask the cluster's administrator. `kubectl auth can-i --list` shows what you may do\n"
    );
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
    let (_, _, stderr) =
        run_to_completion(Command::new(PLUGIN).arg("groups").env("KUBECONFIG", file));
    assert!(stderr.contains("Connection refused"), "{stderr}");
    assert!(stderr.contains(&address.to_string()), "{stderr}");
}

#[test]
fn completion_uses_the_kubeconfig_on_the_command_line() {
    let server = server_with_groups(&["wan", "branches"]);
    let file = server.kubeconfig("");
    let file = format!("--kubeconfig={}", file.display());
    let complete = |words: &[&str]| {
        let mut command = Command::new(PLUGIN);
        command.args(["completion", "kubectl", "--"]).args(words);
        run_to_completion(command.env("KUBECONFIG", "/nowhere")).1
    };
    assert_eq!(complete(&[&file, "status", ""]), "wan\nbranches\n:4\n");
    assert_eq!(complete(&[&file, "rekey", "w"]), "wan\n:4\n");
    assert_eq!(complete(&[&file, "reregister", "--group", "b"]), "branches\n:4\n");
    assert_eq!(complete(&[&file, "lab", "rekey", ""]), ":4\n");
    assert_eq!(complete(&["status", ""]), ":4\n");
}

#[test]
fn network_policies_prints_companion_policies_as_a_list() {
    let server = ApiServer::start(|line| {
        let path = line.split([' ', '?']).nth(1).unwrap_or_default();
        let getvpn_labels = json!({ "app.kubernetes.io/name": "getvpn" });
        let policy = |name: &str, labels: &Value| {
            json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": { "name": name, "namespace": "shop", "labels": labels },
                "spec": { "podSelector": {}, "ingress": [] },
            })
        };
        match path {
            "/apis/networking.k8s.io/v1/namespaces/shop/networkpolicies" => {
                list(&[policy("closed", &json!({})), policy("wan-ks", &getvpn_labels)])
            }
            _ => list(&[]),
        }
    });
    let (code, stdout, stderr) = run(&server, &["network-policies", "-o", "json"]);
    assert_eq!(code, 0, "{stderr}");
    let stdout: Value = serde_json::from_str(&stdout).expect("JSON");
    let items = stdout["items"].as_array().expect("a list");
    assert_eq!(items.len(), 1, "getvpn's own policies get no companion");
    assert_eq!(items[0]["kind"], "NetworkPolicy");
    assert_eq!(items[0]["metadata"]["name"], "getvpn-closed");
    assert_eq!(items[0]["metadata"]["namespace"], "shop");
    // Expect a note, because no GroupMember enforces NetworkPolicies on the decrypted traffic.
    assert!(stderr.contains("networkPolicies: Enforce"), "{stderr}");

    let (_, stdout, _) = run(&server, &["netpol"]);
    assert!(stdout.contains("kind: List"), "{stdout}");
}

#[test]
fn diagnose_reports_an_invalid_group_and_checks_the_others() {
    let server = ApiServer::start(|line| {
        if line.contains(GROUPS_PATH) {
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
