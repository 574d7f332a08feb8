//! Runs the quickstart as a user would.

mod edges;

use e2e::cluster::quickstart::{ProtectReport, Quickstart, SHOP};
use e2e::cluster::{Cluster, OPERATOR_NAMESPACE, delete_default_group};
use testbed::progress::Progress;

use crate::command_line::Plugin;

#[test]
#[ignore = "needs a cluster"]
fn one_command_encrypts_three_namespaces_with_the_default_group() {
    let cluster = Cluster::connect().expect("a cluster");
    let quickstart = Quickstart::prepare(&cluster, SHOP).expect("prepared");
    let outcome = quickstart.protect(&Plugin::binary_path(), &mut Progress::silent());
    let outcome =
        outcome.and_then(|it| edges::compare_with_capture(&cluster, &quickstart).map(|()| it));
    quickstart.delete().expect("deleted");
    delete_default_group(&cluster).expect("deleted");
    let ProtectReport { before, after } = outcome.expect("the quickstart runs");
    assert!(before.esp == 0 && before.plaintext > 20, "{before:?}");
    assert!(after.esp > 20 && after.plaintext == 0, "{after:?}");
    let secrets = cluster
        .kubectl(&["-n", OPERATOR_NAMESPACE, "get", "secrets", "-o", "name"])
        .expect("listed");
    assert!(
        !secrets.contains(OPERATOR_NAMESPACE),
        "the group's CA Secrets were not deleted: {secrets}"
    );
}
