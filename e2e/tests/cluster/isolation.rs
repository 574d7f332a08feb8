//! What a member on a node and its agent cannot do. Each refusal has a control that succeeds.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crds::enrolment::{ENROL, EnrolRequest};
use crds::feed::{ConfigurationWatch, Request};
use crds::node_member::{FOR_POD, LOG_PATH, PodName};
use e2e::cluster::{Cluster, OPERATOR_NAMESPACE};
use gm_sidecar_member::agent_api::write_message;
use gm_sidecar_member::agent_channel::{Call, OperatorRequest};
use gm_sidecar_member::descriptors::receive_fd;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use serde_json::json;

use crate::NODES;
use crate::injection::enrol;
use crate::outages::fixture::{Fixture, Pod, TIMEOUT};
use crate::shared_group::wait_for_condition;

const AGENT_TOKENS: [&str; 2] =
    ["/run/getvpn/enrolment/token", "/var/run/secrets/kubernetes.io/serviceaccount/token"];

/// Returns the first value of a line in `/proc/PID/status`.
fn read_status(pid: i32, field: &str) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
    let mut lines = status.lines();
    let values = lines.find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    let first = values.and_then(|values| values.split_whitespace().next());
    first.expect(field).to_owned()
}

fn find_agent(member: i32) -> i32 {
    read_status(member, "PPid").parse().expect("a number")
}

fn check_processes(fixture: &Fixture<'_>) {
    let [first, second] = fixture.on_node.servers.each_ref().map(Pod::member_pid);
    let agent = find_agent(first);
    for field in ["Uid", "Gid"] {
        let [own, other, agents] = [first, second, agent].map(|pid| read_status(pid, field));
        assert!(agents == "0" && own != "0" && own != other, "{own} {other}");
    }
    // `NET_ADMIN` and `NET_RAW`.
    assert_eq!(read_status(first, "CapPrm"), "0000000000003000");
    assert_eq!(read_status(first, "NoNewPrivs"), "1");
    let [own, agents] = [first, agent].map(|pid| read_status(pid, "Seccomp_filters"));
    assert!(own > agents, "{own} {agents}");

    let node_paths = ["/host/cni/bin/getvpn", "/run/getvpn/node/agent.sock"];
    for path in AGENT_TOKENS.iter().chain(&node_paths) {
        let is_visible = |pid| fs::exists(format!("/proc/{pid}/root{path}")).expect(path);
        assert_eq!([agent, first].map(is_visible), [true, false], "{path}");
    }
    let mounts = fs::read_to_string(format!("/proc/{first}/mountinfo")).expect("mounts");
    assert!(!mounts.contains(" /host/") && !mounts.contains("/run/netns"), "{mounts}");
}

/// Makes the member itself open files. It serves its rotated log to its pod, also through a link.
fn check_files(fixture: &Fixture<'_>) {
    let [own, other] = &fixture.on_node.servers;
    let link = format!("/proc/{}/cwd/member.log.1", own.member_pid());
    let can_read = |path: &str, content: &str| {
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(path, &link).expect("a link");
        own.get_from_member(LOG_PATH).expect("a log").contains(content)
    };
    let directory = fs::read_link(format!("/proc/{}/cwd", other.member_pid())).expect("a path");
    let name = directory.file_name().expect("a sandbox ID").display();
    assert!(can_read("./member.key", "PRIVATE KEY"));
    assert!(!can_read(&format!("../{name}/member.key"), "PRIVATE KEY"));
    assert!(can_read("/proc/self/net/dev", "Receive"));
    // The agent is process 1, and uses the node's network.
    assert!(!can_read("/proc/1/net/dev", "Receive"));
    fs::remove_file(&link).expect("removed");
}

/// Sends a call on the member's own channel to its agent.
fn call_as(member: &Pod, call: &Call) -> UnixStream {
    let pid = Pid::from_raw(member.member_pid()).expect("a process");
    let process = pidfd_open(pid, PidfdFlags::empty()).expect("a pidfd");
    let channel = pidfd_getfd(process, 0, PidfdGetfdFlags::empty()).expect("standard input");
    let mut channel = UnixStream::from(channel);
    channel.write_all(&[0]).expect("written");
    let stream = UnixStream::from(receive_fd(&channel).expect("read").1.expect("a socket"));
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    write_message(&stream, call).expect("written");
    stream
}

fn find_name(fixture: &Fixture<'_>, pod: &Pod) -> PodName {
    let object = fixture.namespace.json(&["pod", &pod.name]).expect("a pod");
    PodName {
        namespace: fixture.namespace.name.clone(),
        name: pod.name.clone(),
        uid: object["metadata"]["uid"].as_str().expect("a UID").to_owned(),
    }
}

fn build_enrol_request(pod: &PodName) -> serde_json::Value {
    let names = [crds::pod::identity(&pod.name, &pod.namespace)];
    let parameters = rcgen::CertificateParams::new(names).expect("a name");
    let request = parameters.serialize_request(&rcgen::KeyPair::generate().expect("a key"));
    json!(EnrolRequest {
        version: "0.4.0".to_owned(),
        certificate_request: request.and_then(|request| request.pem()).expect("PEM"),
        group_ids: Vec::new(),
    })
}

fn check_calls(fixture: &Fixture<'_>) {
    let member = &fixture.on_node.servers[1];
    let [other, own] = fixture.on_node.servers.each_ref().map(|pod| find_name(fixture, pod));
    let gets_certificate = |pod: &PodName| {
        let call = Call::Post(OperatorRequest {
            path: ENROL.to_owned(),
            body: build_enrol_request(pod),
            wait: Duration::ZERO,
            next_hops: Vec::new(),
        });
        let response = std::io::read_to_string(call_as(member, &call)).expect("a response");
        response.contains("BEGIN CERTIFICATE")
    };
    assert_eq!([&own, &other].map(gets_certificate), [true, false]);

    let subscribe = |namespace: &str| {
        let group = format!("{namespace}/wan");
        let (_, feed) = receive_fd(&call_as(member, &Call::Subscribe { group })).expect("read");
        feed.map(UnixStream::from)
    };
    assert!(subscribe("another-tenant").is_none());
    let gets_configuration = |pod: &PodName| {
        let feed = subscribe(&own.namespace).expect("its own group");
        let watch = Request::Watch(Box::new(ConfigurationWatch {
            pod: pod.clone(),
            addresses: vec![member.address.ip()],
            ..ConfigurationWatch::default()
        }));
        write_message(&feed, &watch).expect("written");
        // The relay closes the stream on a refusal, and otherwise after its idle timeout.
        let mut lines = BufReader::new(feed).lines().map_while(Result::ok);
        lines.any(|line| line.contains("\"revision\""))
    };
    assert_eq!([&own, &other].map(gets_configuration), [true, false]);
}

fn check_agent_token(fixture: &Fixture<'_>) {
    let cluster = fixture.namespace.cluster;
    let on_node = format!("--field-selector=spec.nodeName={}", NODES[0]);
    let agents = ["-n", OPERATOR_NAMESPACE, "pods", "-l", "getvpn.dev/role=node-agent", &on_node];
    let agent = &cluster.items(&agents).expect("agents")[0]["metadata"]["name"];
    let token = fixture.system(&[
        "create",
        "token",
        crds::node_member::SERVICE_ACCOUNT,
        &format!("--audience={}", crds::pod::TOKEN_AUDIENCE),
        "--bound-object-kind=Pod",
        &format!("--bound-object-name={}", agent.as_str().expect("a name")),
    ]);
    let token = token.expect("a token");
    let status = |pod: &Pod| {
        let pod = find_name(fixture, pod);
        let body = build_enrol_request(&pod).to_string();
        enrol(cluster, token.trim(), &[&format!("{FOR_POD}: {pod}")], &body).0
    };
    let [_, with_sidecars] = fixture.copies();
    let pods = [&fixture.on_node.client, &fixture.on_node.servers[0], &with_sidecars.client];
    assert_eq!(pods.map(status), [200, 403, 403]);
}

fn check_release_is_recorded(fixture: &Fixture<'_>) {
    let namespace = &fixture.namespace;
    let release = ["/gm-sidecar", "release"];
    let released = namespace.cluster.exec(&namespace.name, "wan-1", "getvpn", &release);
    released.expect("released");
    wait_for_condition(namespace, "groupmember/wan", "Registered", "were released");
    Cluster::wait_for("the Event", TIMEOUT, || {
        let events =
            namespace.kubectl(&["get", "events", "--field-selector=reason=SidecarReleased"])?;
        Ok(events.contains("pod/wan-1").then_some(()))
    })
    .expect("published");
}

#[test]
#[ignore = "needs a cluster"]
fn members_and_agents_reach_only_what_is_theirs_and_a_release_is_recorded() {
    let cluster = Cluster::connect().expect("a cluster");
    let fixture = Fixture::new(&cluster, "e2e-isolation");
    check_processes(&fixture);
    check_files(&fixture);
    check_agent_token(&fixture);
    check_calls(&fixture);
    check_release_is_recorded(&fixture);
}
