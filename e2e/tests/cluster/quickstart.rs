//! Runs the quickstart as a user would.

use e2e::cluster::quickstart::{Quickstart, Report, SHOP};
use e2e::cluster::{Cluster, SYSTEM, delete_default_group};
use testbed::progress::Progress;

use crate::command_line::Plugin;

#[test]
#[ignore = "needs a cluster"]
fn one_command_encrypts_three_namespaces_with_the_default_group() {
    let cluster = Cluster::running().expect("a cluster");
    let quickstart = Quickstart::prepare(&cluster, SHOP).expect("prepared");
    let outcome = quickstart.protect(&Plugin::program(), &mut Progress::silent());
    quickstart.delete().expect("deleted");
    delete_default_group(&cluster).expect("deleted");
    let Report { before, after } = outcome.expect("the quickstart runs");
    assert!(before.esp == 0 && before.clear > 20, "{before:?}");
    assert!(after.esp > 20 && after.clear == 0, "{after:?}");
    let secrets = cluster
        .kubectl(&["-n", SYSTEM, "get", "secrets", "-o", "name"])
        .expect("listed");
    assert!(
        !secrets.contains(SYSTEM),
        "the group's CA Secrets were not deleted: {secrets}"
    );
}
