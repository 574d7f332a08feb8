//! Tests multicast on a pod network that does not forward multicast between nodes.

use std::time::Duration;

use e2e::cluster::{Cluster, ClusterWatch, Namespace, group, member_pod, pod_network};

use crate::NODES;
use crate::node_members::{add_on_nodes, placed};

const LIMIT: Duration = Duration::from_secs(400);
/// The multicast group address of the test stream.
const STREAM: &str = "239.1.1.1";

#[test]
#[ignore = "needs a cluster"]
fn multicast_reaches_members_on_every_node_by_copies() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-multicast").expect("a namespace");
    let text = group("wan", 1)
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
    space.apply(&text).expect("applied");
    add_on_nodes(&space, "");
    let receive = ["probe", "multicast-count", STREAM, "9000", "100"];
    for (name, node) in [("near", NODES[0]), ("far", NODES[1])] {
        let pod = member_pod(name, placed(node), node, &receive, "");
        // The receiver exits after it has received enough packets, and must not be restarted.
        let pod = pod.replace("spec:\n", "spec:\n  restartPolicy: Never\n");
        space.apply(&pod).expect("applied");
    }
    let sender = member_pod("sender", "wan", NODES[0], &["sleep", "86400"], "");
    space.apply(&sender).expect("applied");
    space.group_ready("wan", LIMIT).expect("key servers");
    let addresses =
        ["near", "far", "sender"].map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect(addresses);
    let to = format!("{STREAM}:9000");
    let stream = ["probe", "multicast-stream", &to, "50", "900"];
    let send = |program: &[&str]| cluster.exec(&space.name, "sender", "main", program);
    let heard = std::thread::scope(|scope| {
        let sending = scope.spawn(|| send(&stream));
        // The operator sends the receiver list to the sender some time after the receivers are
        // ready.
        let heard = Cluster::wait_for("both pods to receive the stream", LIMIT, || {
            let [near, far] =
                ["near", "far"].map(|pod| space.kubectl(&["logs", pod, "-c", "main"]));
            let logs = [near?, far?];
            let whole = logs.iter().all(|log| log.contains("\"different\":"));
            Ok(whole.then_some(logs))
        });
        // Stop the sender even if reception failed, because the scope waits for the sender thread.
        send(&["touch", "/tmp/enough"]).expect("the sender is stopped");
        sending.join().expect("no panic").expect("sent");
        heard
    });
    for (pod, log) in ["near", "far"]
        .iter()
        .zip(heard.expect("both pods receive the stream"))
    {
        println!("{pod}: {}", log.trim());
        assert!(log.contains("\"repeated\":0"), "{pod}: {log}");
    }
    let seen = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", seen.esp, seen.clear);
    assert!(seen.esp > 200, "{seen:?}");
    assert_eq!(seen.clear, 0, "{seen:?}");
}
