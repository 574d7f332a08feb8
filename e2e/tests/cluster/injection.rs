//! Tests the injection webhook through a real API server, and the enrolment endpoint with
//! authorized and unauthorized callers.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, OPERATOR_NAMESPACE, group_manifest, member_pod};
use serde_json::{Value, json};
use sites::ca::{Ca, Subject};
use testbed::provision::CaFiles as _;

use crate::NODES;
use crate::node_members::add_node_group_member;

const TIMEOUT: Duration = Duration::from_secs(400);

/// Creates the pod in a server-side dry run, and returns it as the API server would store it.
fn dry_run_create(cluster: &Cluster, namespace: &str, pod: &str) -> Result<Value, String> {
    cluster
        .kubectl_with_input(
            &["-n", namespace, "create", "--dry-run=server", "-o", "json", "-f", "-"],
            pod,
        )
        .map_err(|error| format!("{error:#}"))
        .map(|text| serde_json::from_str(&text).expect("JSON"))
}

fn without_volatile_metadata(mut pod: Value) -> Value {
    for field in ["creationTimestamp", "uid", "managedFields"] {
        pod["metadata"][field] = Value::Null;
    }
    pod
}

#[test]
#[ignore = "needs a cluster"]
fn injection_is_deterministic_and_skips_unselected_pods() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-injection").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    let selected = member_pod("chosen", "wan", NODES[0], &["sleep", "1"], "");
    // Injection must work immediately, even if the webhook's watch has not delivered the
    // GroupMember yet.
    let first = dry_run_create(&cluster, &namespace.name, &selected).expect("injected");
    assert_eq!(first["spec"]["initContainers"][0]["name"], "getvpn");
    let second = dry_run_create(&cluster, &namespace.name, &selected).expect("injected");
    assert_eq!(without_volatile_metadata(first.clone()), without_volatile_metadata(second));
    // An already injected pod is left unchanged.
    let mut injected_pod = first.clone();
    for field in ["creationTimestamp", "uid", "managedFields", "resourceVersion"] {
        injected_pod["metadata"].as_object_mut().expect("an object").remove(field);
    }
    injected_pod["status"] = json!({});
    let resubmitted =
        dry_run_create(&cluster, &namespace.name, &injected_pod.to_string()).expect("accepted");
    assert_eq!(resubmitted["spec"]["initContainers"], first["spec"]["initContainers"]);
    let context = &first["spec"]["initContainers"][0]["securityContext"];
    assert_eq!(context["capabilities"], json!({"add": ["NET_ADMIN"], "drop": ["ALL"]}));
    assert_eq!(context["readOnlyRootFilesystem"], true);

    let other = selected.replace("part-of: wan", "part-of: other");
    let other = dry_run_create(&cluster, &namespace.name, &other).expect("accepted");
    assert!(other["spec"]["initContainers"].is_null(), "{other}");
    let injected = &other["metadata"]["annotations"]["getvpn.dev/injected"];
    assert!(injected.is_null(), "{other}");
    let opted_out = selected.replace("app: chosen", "getvpn.dev/inject: disabled");
    let opted_out = dry_run_create(&cluster, &namespace.name, &opted_out).expect("accepted");
    assert!(opted_out["spec"]["initContainers"].is_null(), "{opted_out}");
    // Pods in namespaces without the injection label never reach the webhook. Hardened clusters
    // require a seccomp profile there.
    let outside = selected.replace(
        "      runAsNonRoot: true\n",
        "      runAsNonRoot: true\n      seccompProfile: { type: RuntimeDefault }\n",
    );
    let outside = dry_run_create(&cluster, "default", &outside).expect("accepted");
    assert!(outside["spec"]["initContainers"].is_null(), "{outside}");

    // A hostNetwork pod is admitted. A GroupMember condition and an Event report that its traffic
    // is not encrypted.
    let on_host = member_pod("on-host", "wan", NODES[0], &["sleep", "86400"], "")
        .replace("spec:\n", "spec:\n  hostNetwork: true\n");
    namespace.apply(&on_host).expect("accepted");
    Cluster::wait_for("the condition and the Event", TIMEOUT, || {
        let object = namespace.json(&["groupmember", "wan"])?;
        let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
        let reported = conditions.any(|condition| {
            condition["type"] == "InjectionAllowed" && condition["reason"] == "HostNetwork"
        });
        let events =
            namespace.kubectl(&["get", "events", "--field-selector=reason=NotInjected"])?;
        Ok((reported && events.contains("on-host")).then_some(()))
    })
    .expect("the hostNetwork pod is reported");

    // The pod is rejected if another webhook has stripped the sidecar's `restartPolicy`.
    let mut stripped = injected_pod.clone();
    stripped["spec"]["initContainers"][0]
        .as_object_mut()
        .expect("an object")
        .remove("restartPolicy");
    let error =
        dry_run_create(&cluster, &namespace.name, &stripped.to_string()).expect_err("refused");
    assert!(error.contains("restartPolicy: Always"), "{error}");
}

/// Sends an enrolment request with `token`, and returns the HTTP status and body.
///
/// Like a member, retries on 503, which the endpoint returns while the API server is slow.
pub(crate) fn enrol(cluster: &Cluster, token: &str, headers: &[&str], body: &str) -> (u16, String) {
    let service = cluster
        .json(&["-n", OPERATOR_NAMESPACE, "service", "getvpn-enrolment"])
        .expect("the Service");
    let address = service["spec"]["clusterIP"].as_str().expect("an address");
    // Pass the token in a curl config file, so that it does not appear in the process arguments.
    let directory = tempfile::tempdir().expect("directory");
    let config = directory.path().join("curl");
    std::fs::write(
        &config,
        format!(
            "url = \"https://{address}:10251/v1/enrol\"\nheader = \"Authorization: Bearer {token}\"\nheader = \"Content-Type: application/json\"\n"
        ),
    )
    .expect("written");
    let data = directory.path().join("body");
    std::fs::write(&data, body).expect("written");
    Cluster::wait_for("an enrolment response", TIMEOUT, || {
        let output = cluster
            .command_on_machine(NODES[0], "curl")
            .args(["-sk", "-m", "60", "-w", "\n%{http_code}", "--config"])
            .arg(&config)
            .args(headers.iter().flat_map(|header| ["--header", header]))
            .arg("--data-binary")
            .arg(format!("@{}", data.display()))
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let (response, code) = text.rsplit_once('\n').expect("a code");
        let code: u16 = code.parse()?;
        // curl prints status 0 when it received no response.
        anyhow::ensure!(![0, 503].contains(&code), "{code}: {response}");
        Ok(Some((code, response.to_owned())))
    })
    .expect("the enrolment endpoint responds")
}

/// Creates a Secret with a key server certificate for the group `wan`, issued by a CA that the
/// operator does not know.
fn create_user_certificate_secret(namespace: &Namespace<'_>, secret: &str) {
    let directory = tempfile::tempdir().expect("directory");
    let [chain, key, trust] =
        ["tls.crt", "tls.key", "ca.crt"].map(|file| directory.path().join(file));
    let ca = Ca::for_lab("authority of the user").expect("a CA");
    let subject =
        Subject::in_lab("key servers", &[&format!("wan-ks.{}.keyserver.getvpn", namespace.name)]);
    ca.issue_to_files(&subject, &chain, &key).expect("a certificate");
    std::fs::write(&trust, ca.certificate.to_pem()).expect("written");
    let files = [chain, key, trust].map(|file| format!("--from-file={}", file.display()));
    let mut arguments = vec!["create", "secret", "generic", secret, "--type=kubernetes.io/tls"];
    arguments.extend(files.iter().map(String::as_str));
    namespace.kubectl(&arguments).expect("a Secret");
}

/// Enrolment must work regardless of who issued the key server certificate. This test uses a
/// user-provided CA.
#[test]
#[ignore = "needs a cluster"]
fn only_selected_pod_gets_certificate_and_only_for_its_own_name() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-enrolment").expect("a namespace");
    create_user_certificate_secret(&namespace, "own");
    let internal_issuer = "{ mode: Certificate }";
    let user_issuer =
        "{ mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }";
    let group = group_manifest("wan", 1);
    assert!(group.contains(internal_issuer), "{group}");
    // With a user-provided CA, the operator requires explicit authorization rules.
    let subjects =
        "identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: ['CN=*'] }";
    let group = group.replace(internal_issuer, user_issuer);
    let group = group.replace("identity: Hostname", subjects);
    assert!(group.contains(subjects), "{group}");
    namespace.apply(&group).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    namespace
        .apply(&member_pod("chosen", "wan", NODES[0], &["sleep", "86400"], ""))
        .expect("applied");
    let other = member_pod("other", "wan", NODES[0], &["sleep", "86400"], "")
        .replace("part-of: wan", "part-of: other");
    namespace.apply(&other).expect("applied");
    namespace.wait_for_pod_ready("chosen", TIMEOUT).expect("ready");
    namespace.wait_for_pod_ready("other", TIMEOUT).expect("ready");
    let token = |pod: &str, audience: &str| {
        namespace
            .kubectl(&[
                "create",
                "token",
                "default",
                &format!("--audience={audience}"),
                "--bound-object-kind=Pod",
                &format!("--bound-object-name={pod}"),
            ])
            .expect("a token")
            .trim()
            .to_owned()
    };
    let request = |name: &str| {
        let key = rcgen::KeyPair::generate().expect("key");
        let parameters =
            rcgen::CertificateParams::new(vec![format!("{name}.{}.member.getvpn", namespace.name)])
                .expect("parameters");
        let pem = parameters.serialize_request(&key).expect("a request").pem().expect("PEM");
        json!({ "version": "0.1.0", "certificateRequest": pem }).to_string()
    };
    let enrolment_audience = "getvpn.dev/enrolment";

    let (code, response) =
        enrol(&cluster, &token("chosen", enrolment_audience), &[], &request("chosen"));
    assert_eq!(code, 200, "{response}");
    assert!(response.contains("BEGIN CERTIFICATE"), "{response}");
    for (token, body, expected, reason) in [
        (token("chosen", enrolment_audience), request("other"), 403, "CertificateRequest"),
        (token("other", enrolment_audience), request("other"), 403, "NotSelected"),
        (
            token("chosen", "https://kubernetes.default.svc"),
            request("chosen"),
            401,
            "TokenRejected",
        ),
        ("nonsense".to_owned(), request("chosen"), 401, "TokenRejected"),
        (
            namespace
                .kubectl(&[
                    "create",
                    "token",
                    "default",
                    &format!("--audience={enrolment_audience}"),
                ])
                .expect("a token")
                .trim()
                .to_owned(),
            request("chosen"),
            401,
            "TokenRejected",
        ),
    ] {
        let (code, response) = enrol(&cluster, &token, &[], &body);
        assert_eq!(code, expected, "{reason}: {response}");
        assert!(response.contains(reason), "{response}");
    }
    // A pod without a sidecar cannot enrol, even if it has the selected label or is protected by
    // the node agent.
    let label = ["label", "--overwrite", "pod", "other", "app.kubernetes.io/part-of=wan"];
    namespace.kubectl(&label).expect("labelled");
    add_node_group_member(&namespace, "");
    let on_node = member_pod("on-node", "on-nodes", NODES[1], &["sleep", "86400"], "");
    namespace.apply(&on_node).expect("applied");
    namespace.wait_for_pod_ready("on-node", TIMEOUT).expect("ready");
    for (pod, reason) in [("on-node", "NotItsNode"), ("other", "NotSelected")] {
        let (code, response) = enrol(&cluster, &token(pod, enrolment_audience), &[], &request(pod));
        assert!(code == 403 && response.contains(reason), "{pod}: {code}: {response}");
    }
    let stale_token = token("chosen", enrolment_audience);
    namespace.kubectl(&["delete", "pod", "chosen", "--timeout=300s"]).expect("deleted");
    // The API server's pod cache lags behind the deletion, so poll.
    Cluster::wait_for("the deleted pod's token to be rejected", TIMEOUT, || {
        let (code, response) = enrol(&cluster, &stale_token, &[], &request("chosen"));
        anyhow::ensure!(code == 401, "{code}: {response}");
        Ok(Some(()))
    })
    .expect("refused");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn the_webhook_records_the_duration_of_each_review() {
        let cluster = Cluster::connect().expect("a cluster");
        let namespace = Namespace::new(&cluster, "e2e-latency").expect("a namespace");
        namespace.apply(&group_manifest("wan", 1)).expect("applied");
        let pod = member_pod("chosen", "wan", NODES[0], &["sleep", "1"], "");
        let totals = || {
            ["count", "sum"].map(|series| {
                let metric = format!("getvpn_operator_injection_seconds_{series}");
                cluster.sum_operator_metrics(&metric).expect("metrics")
            })
        };
        let before = totals();
        for _ in 0..10 {
            // A rejection is a review too.
            drop(dry_run_create(&cluster, &namespace.name, &pod));
        }
        let after = totals();
        assert!(after[0] >= before[0] + 10.0 && after[1] > before[1], "{before:?} {after:?}");
    }
}
