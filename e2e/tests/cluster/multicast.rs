//! Tests multicast on a pod network that does not forward multicast between nodes.

use std::time::Duration;

use e2e::cluster::{Cluster, ClusterCapture, Namespace, group_manifest, member_pod, pod_network};

use crate::NODES;
use crate::node_members::{add_node_group_member, group_label_for_node};

const TIMEOUT: Duration = Duration::from_secs(400);
/// The multicast group address of the test stream.
const MULTICAST_ADDRESS: &str = "239.1.1.1";

#[test]
#[ignore = "needs a cluster"]
fn head_end_replication_reaches_members_on_every_node() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-multicast").expect("a namespace");
    let text = group_manifest("wan", 1)
        .replace(
            "identity: Hostname\n",
            "identity: Hostname\n  multicastDelivery: HeadEndReplication\n",
        )
        .replace(
            "  rules:\n",
            &format!(
                "  rules:\n  - {{ name: stream, action: Permit, source: {}, destination: 239.1.0.0/16 }}\n",
                pod_network()
            ),
        );
    namespace.apply(&text).expect("applied");
    add_node_group_member(&namespace, "");
    let receive = ["probe", "multicast-count", MULTICAST_ADDRESS, "9000", "100"];
    for (name, node) in [("near", NODES[0]), ("far", NODES[1])] {
        let pod = member_pod(name, group_label_for_node(node), node, &receive, "");
        // The receiver exits after it has received enough packets, and must not be restarted.
        let pod = pod.replace("spec:\n", "spec:\n  restartPolicy: Never\n");
        namespace.apply(&pod).expect("applied");
    }
    let sender = member_pod("sender", "wan", NODES[0], &["sleep", "86400"], "");
    namespace.apply(&sender).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    let addresses = ["near", "far", "sender"]
        .map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members(addresses);
    let to = format!("{MULTICAST_ADDRESS}:9000");
    let stream = ["probe", "multicast-stream", &to, "50", "900"];
    let send = |command: &[&str]| cluster.exec(&namespace.name, "sender", "main", command);
    let receiver_logs = std::thread::scope(|scope| {
        let sending = scope.spawn(|| send(&stream));
        // The operator sends the receiver list to the sender some time after the receivers are
        // ready.
        let receiver_logs = Cluster::wait_for("both pods to receive the stream", TIMEOUT, || {
            let [near, far] =
                ["near", "far"].map(|pod| namespace.kubectl(&["logs", pod, "-c", "main"]));
            let logs = [near?, far?];
            let complete = logs.iter().all(|log| log.contains("\"different\":"));
            Ok(complete.then_some(logs))
        });
        // Stop the sender even if reception failed, because the scope waits for the sender thread.
        send(&["touch", "/tmp/enough"]).expect("the sender is stopped");
        sending.join().expect("no panic").expect("sent");
        receiver_logs
    });
    for (pod, log) in
        ["near", "far"].iter().zip(receiver_logs.expect("both pods receive the stream"))
    {
        println!("{pod}: {}", log.trim());
        assert!(log.contains("\"repeated\":0"), "{pod}: {log}");
    }
    let captured = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
    assert!(captured.esp > 200, "{captured:?}");
    assert_eq!(captured.plaintext, 0, "{captured:?}");
}
