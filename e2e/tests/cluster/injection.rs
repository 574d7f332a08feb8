//! Tests the injection webhook through a real API server, and the enrolment endpoint with
//! authorized and unauthorized callers.

use std::time::Duration;

use e2e::cluster::{Cluster, Namespace, SYSTEM, group, member_pod};
use serde_json::{Value, json};
use testbed::provision::certificates::{Authority, Subject};

use crate::NODES;
use crate::node_members::add_on_nodes;

const LIMIT: Duration = Duration::from_secs(400);

/// Creates the pod in a server-side dry run, and returns it as the API server would store it.
fn admitted(cluster: &Cluster, namespace: &str, pod: &str) -> Result<Value, String> {
    cluster
        .kubectl_with(
            &[
                "-n",
                namespace,
                "create",
                "--dry-run=server",
                "-o",
                "json",
                "-f",
                "-",
            ],
            pod,
        )
        .map_err(|error| format!("{error:#}"))
        .map(|text| serde_json::from_str(&text).expect("JSON"))
}

fn without_times(mut pod: Value) -> Value {
    for field in ["creationTimestamp", "uid", "managedFields"] {
        pod["metadata"][field] = Value::Null;
    }
    pod
}

#[test]
#[ignore = "needs a cluster"]
fn injection_is_the_same_every_time_and_leaves_other_pods_alone() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-injection").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    let chosen = member_pod("chosen", "wan", NODES[0], &["sleep", "1"], "");
    // Injection must work immediately, even if the webhook's watch has not delivered the
    // GroupMember yet.
    let once = admitted(&cluster, &space.name, &chosen).expect("injected");
    assert_eq!(once["spec"]["initContainers"][0]["name"], "getvpn");
    let again = admitted(&cluster, &space.name, &chosen).expect("injected");
    assert_eq!(without_times(once.clone()), without_times(again));
    // An already injected pod is left unchanged.
    let mut whole = once.clone();
    for field in [
        "creationTimestamp",
        "uid",
        "managedFields",
        "resourceVersion",
    ] {
        whole["metadata"]
            .as_object_mut()
            .expect("an object")
            .remove(field);
    }
    whole["status"] = json!({});
    let thrice = admitted(&cluster, &space.name, &whole.to_string()).expect("accepted");
    assert_eq!(
        thrice["spec"]["initContainers"],
        once["spec"]["initContainers"]
    );
    let context = &once["spec"]["initContainers"][0]["securityContext"];
    assert_eq!(
        context["capabilities"],
        json!({"add": ["NET_ADMIN"], "drop": ["ALL"]})
    );
    assert_eq!(context["readOnlyRootFilesystem"], true);

    let other = chosen.replace("part-of: wan", "part-of: other");
    let other = admitted(&cluster, &space.name, &other).expect("accepted");
    assert!(other["spec"]["initContainers"].is_null(), "{other}");
    let injected = &other["metadata"]["annotations"]["getvpn.dev/injected"];
    assert!(injected.is_null(), "{other}");
    let opted_out = chosen.replace("app: chosen", "getvpn.dev/inject: disabled");
    let opted_out = admitted(&cluster, &space.name, &opted_out).expect("accepted");
    assert!(opted_out["spec"]["initContainers"].is_null(), "{opted_out}");
    // Pods in namespaces without the injection label never reach the webhook. Hardened clusters
    // require a seccomp profile there.
    let outside = chosen.replace(
        "      runAsNonRoot: true\n",
        "      runAsNonRoot: true\n      seccompProfile: { type: RuntimeDefault }\n",
    );
    let outside = admitted(&cluster, "default", &outside).expect("accepted");
    assert!(outside["spec"]["initContainers"].is_null(), "{outside}");

    // A hostNetwork pod is admitted. A GroupMember condition and an Event report that its traffic
    // is not encrypted.
    let on_host = member_pod("on-host", "wan", NODES[0], &["sleep", "86400"], "")
        .replace("spec:\n", "spec:\n  hostNetwork: true\n");
    space.apply(&on_host).expect("accepted");
    Cluster::wait_for("the condition and the Event", LIMIT, || {
        let object = space.json(&["groupmember", "wan"])?;
        let mut conditions = object["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten();
        let told = conditions
            .any(|one| one["type"] == "InjectionAllowed" && one["reason"] == "HostNetwork");
        let events = space.kubectl(&["get", "events", "--field-selector=reason=NotInjected"])?;
        Ok((told && events.contains("on-host")).then_some(()))
    })
    .expect("the hostNetwork pod is reported");

    // The pod is rejected if another webhook has stripped the sidecar's `restartPolicy`.
    let mut stripped = whole.clone();
    stripped["spec"]["initContainers"][0]
        .as_object_mut()
        .expect("an object")
        .remove("restartPolicy");
    let said = admitted(&cluster, &space.name, &stripped.to_string()).expect_err("refused");
    assert!(said.contains("restartPolicy: Always"), "{said}");
}

#[test]
#[ignore = "needs a cluster"]
fn the_webhook_answers_quickly() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-latency").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    let pod = member_pod("chosen", "wan", NODES[0], &["sleep", "1"], "");
    // Other load on the machine also delays the webhook, so one fast series of requests is enough.
    Cluster::wait_for("99 of 100 admission reviews within 25.6 ms", LIMIT, || {
        let before = judged(&cluster);
        for _ in 0..100 {
            drop(admitted(&cluster, &space.name, &pod));
        }
        let after = judged(&cluster);
        let (total, within) = (after.0 - before.0, after.1 - before.1);
        println!("{within} of {total} pods were reviewed within 25.6 ms");
        Ok((total >= 100.0 && within / total >= 0.99).then_some(()))
    })
    .expect("the webhook responds quickly");
}

/// Returns the number of pods that all operator replicas have reviewed, and how many of these
/// reviews took at most 25.6 ms.
fn judged(cluster: &Cluster) -> (f64, f64) {
    let of = |what| cluster.of_operators(what).expect("metrics");
    (
        of("getvpn_operator_injection_seconds_count"),
        of("getvpn_operator_injection_seconds_bucket{le=\"0.0256\""),
    )
}

/// Sends an enrolment request with `token`, and returns the HTTP status and body.
///
/// Like a member, retries on 503, which the endpoint returns while the API server is slow.
fn enrol(cluster: &Cluster, token: &str, body: &str) -> (u16, String) {
    let service = cluster
        .json(&["-n", SYSTEM, "service", "getvpn-enrolment"])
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
    Cluster::wait_for("an enrolment response", LIMIT, || {
        let output = cluster
            .on_machine(NODES[0], "curl")
            .args(["-sk", "-m", "60", "-w", "\n%{http_code}", "--config"])
            .arg(&config)
            .arg("--data-binary")
            .arg(format!("@{}", data.display()))
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let (said, code) = text.rsplit_once('\n').expect("a code");
        let code: u16 = code.parse()?;
        // curl prints status 0 when it received no response.
        anyhow::ensure!(![0, 503].contains(&code), "{code}: {said}");
        Ok(Some((code, said.to_owned())))
    })
    .expect("the enrolment endpoint responds")
}

/// Creates a Secret with a key server certificate for the group `wan`, issued by a CA that the
/// operator does not know.
fn certificate_of_user(space: &Namespace<'_>, secret: &str) {
    let directory = tempfile::tempdir().expect("directory");
    let [chain, key, trust] =
        ["tls.crt", "tls.key", "ca.crt"].map(|file| directory.path().join(file));
    let authority = Authority::new("authority of the user").expect("a CA");
    let subject = Subject {
        common_name: "key servers".to_owned(),
        dns_names: vec![format!("wan-ks.{}.keyserver.getvpn", space.name)],
        addresses: Vec::new(),
    };
    authority
        .issue(&subject, &chain, &key)
        .expect("a certificate");
    std::fs::write(&trust, authority.certificate()).expect("written");
    let files = [chain, key, trust].map(|file| format!("--from-file={}", file.display()));
    let mut arguments = vec![
        "create",
        "secret",
        "generic",
        secret,
        "--type=kubernetes.io/tls",
    ];
    arguments.extend(files.iter().map(String::as_str));
    space.kubectl(&arguments).expect("a Secret");
}

/// Enrolment must work regardless of who issued the key server certificate. This test uses a
/// user-provided CA.
#[test]
#[ignore = "needs a cluster"]
fn only_a_pod_that_is_chosen_gets_a_certificate_and_only_for_its_own_name() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-enrolment").expect("a namespace");
    certificate_of_user(&space, "own");
    let (internal, own) = (
        "{ mode: Certificate }",
        "{ mode: Certificate, certificate: { issuer: Secret, secretRef: { name: own } } }",
    );
    let group = group("wan", 1);
    assert!(group.contains(internal), "{group}");
    // With a user-provided CA, the operator requires explicit authorization rules.
    let subjects =
        "identity: DistinguishedName\n  authorization: { mode: Certificate, subjects: ['CN=*'] }";
    let group = group.replace(internal, own);
    let group = group.replace("identity: Hostname", subjects);
    assert!(group.contains(subjects), "{group}");
    space.apply(&group).expect("applied");
    space.group_ready("wan", LIMIT).expect("key servers");
    space
        .apply(&member_pod(
            "chosen",
            "wan",
            NODES[0],
            &["sleep", "86400"],
            "",
        ))
        .expect("applied");
    let other = member_pod("other", "wan", NODES[0], &["sleep", "86400"], "")
        .replace("part-of: wan", "part-of: other");
    space.apply(&other).expect("applied");
    space.pod_ready("chosen", LIMIT).expect("ready");
    space.pod_ready("other", LIMIT).expect("ready");
    let token = |pod: &str, audience: &str| {
        space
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
            rcgen::CertificateParams::new(vec![format!("{name}.{}.member.getvpn", space.name)])
                .expect("parameters");
        let pem = parameters
            .serialize_request(&key)
            .expect("a request")
            .pem()
            .expect("PEM");
        json!({ "version": "0.1.0", "certificateRequest": pem }).to_string()
    };
    let ours = "getvpn.dev/enrolment";

    let (code, said) = enrol(&cluster, &token("chosen", ours), &request("chosen"));
    assert_eq!(code, 200, "{said}");
    assert!(said.contains("BEGIN CERTIFICATE"), "{said}");
    for (token, body, expected, reason) in [
        (
            token("chosen", ours),
            request("other"),
            403,
            "CertificateRequest",
        ),
        (token("other", ours), request("other"), 403, "NotSelected"),
        (
            token("chosen", "https://kubernetes.default.svc"),
            request("chosen"),
            401,
            "TokenRejected",
        ),
        (
            "nonsense".to_owned(),
            request("chosen"),
            401,
            "TokenRejected",
        ),
        (
            space
                .kubectl(&["create", "token", "default", &format!("--audience={ours}")])
                .expect("a token")
                .trim()
                .to_owned(),
            request("chosen"),
            401,
            "TokenRejected",
        ),
    ] {
        let (code, said) = enrol(&cluster, &token, &body);
        assert_eq!(code, expected, "{reason}: {said}");
        assert!(said.contains(reason), "{said}");
    }
    // A pod without a sidecar cannot enrol, even if it has the selected label or is protected by
    // the node agent.
    let label = [
        "label",
        "--overwrite",
        "pod",
        "other",
        "app.kubernetes.io/part-of=wan",
    ];
    space.kubectl(&label).expect("labelled");
    add_on_nodes(&space, "");
    let on_node = member_pod("on-node", "on-nodes", NODES[1], &["sleep", "86400"], "");
    space.apply(&on_node).expect("applied");
    space.pod_ready("on-node", LIMIT).expect("ready");
    for (pod, reason) in [("on-node", "NotItsNode"), ("other", "NotSelected")] {
        let (code, said) = enrol(&cluster, &token(pod, ours), &request(pod));
        assert!(
            code == 403 && said.contains(reason),
            "{pod}: {code}: {said}"
        );
    }
    let late = token("chosen", ours);
    space
        .kubectl(&["delete", "pod", "chosen", "--timeout=300s"])
        .expect("deleted");
    // The API server's pod cache lags behind the deletion, so poll.
    Cluster::wait_for("the deleted pod's token to be rejected", LIMIT, || {
        let (code, said) = enrol(&cluster, &late, &request("chosen"));
        anyhow::ensure!(code == 401, "{code}: {said}");
        Ok(Some(()))
    })
    .expect("refused");
}
