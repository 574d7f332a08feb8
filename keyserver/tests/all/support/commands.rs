//! Numbered commands that let a test verify which commands were applied and in what order.

use std::ops::Range;

use super::cluster::Cluster;

/// Returns the commands with the numbers in `range`.
pub(crate) fn commands(range: Range<u32>) -> Vec<Vec<u8>> {
    range.map(|number| format!("command {number}").into_bytes()).collect()
}

/// Proposes the commands with the numbers in `range` on key server `at`, one at a time.
pub(crate) async fn propose_commands(cluster: &Cluster, at: usize, range: Range<u32>) {
    for number in range {
        let command = format!("command {number}");
        let outcome = cluster.propose(at, &command).await;
        assert_eq!(outcome, format!("applied {command}").into_bytes());
    }
}
