//! Runs the manual's pages for Kubernetes, in order and from their text.

use std::process::Command;
use std::time::Duration;

use e2e::cluster::{Cluster, TOOLS_IMAGE};
use e2e::manual::{commands_with_output, matches_shown_output, run_script, section};
use e2e_cluster::kubectl::{helm_path, kubectl_path};

const INSTALL_PAGE: &str = include_str!("../../../docs/guide/install.md");
const QUICKSTART_PAGE: &str = include_str!("../../../docs/guide/quickstart.md");
const RESTORE_PAGE: &str = include_str!("../../../docs/how-to/backup-and-restore.md");
const NODE_PAGE: &str = include_str!("../../../docs/how-to/own-resources.md");

const TYPE_PASSPHRASE: &str = "exec <<<'the passphrase of the signing key'\n";

fn run(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    let mut bash = Command::new("bash");
    bash.env("KUBECONFIG", cluster.paths.kubeconfig())
        .env("KUBECTL", kubectl_path(&cluster.paths)?)
        .env("HELM", helm_path(&cluster.paths)?);
    // The test cluster cannot pull images, and has its own CNI directories.
    let script = [
        "PATH=${KUBECTL%/*}:${HELM%/*}:$PATH",
        "export GETVPN_CHART=$REPOSITORY/charts/getvpn",
        &format!("sed -i 's|busybox:.*|{TOOLS_IMAGE}|' examples/kubernetes/shop/*.yaml"),
        &script.replace("nodeAgent.enabled=true", e2e_cluster::CHART_VALUES),
    ];
    run_script(&mut bash, &script.join("\n"))
}

/// Runs a part of the quickstart, and checks the output that it shows.
fn follow_quickstart(cluster: &Cluster, first: &str, next: &str) {
    for (command, shown) in commands_with_output(&section(QUICKSTART_PAGE, first, next, "console"))
    {
        // The page says that the traffic counts take a minute.
        let seconds = if command.contains("getvpn edges") { 90 } else { 0 };
        Cluster::wait_for(&command, Duration::from_secs(seconds), || {
            let output = run(cluster, &format!("set +x; {command}"))?;
            let (_, output) = output.split_once("+ set +x\n").expect("a trace");
            anyhow::ensure!(
                matches_shown_output(&shown, output),
                "the page shows\n{shown}but got\n{output}"
            );
            Ok(Some(()))
        })
        .expect("the output on the page");
    }
}

/// Installs getvpn on a cluster that does not have it, and ends with running node agents.
pub(crate) fn follow_pages_from_installation_to_node_mode(cluster: &Cluster) {
    let install = [
        "helm package \"$REPOSITORY/charts/getvpn\"\n",
        &section(INSTALL_PAGE, "Helm", "", "sh"),
        &section(NODE_PAGE, "Add node agents later", "Remove the node agents", "sh"),
    ];
    run(cluster, &install.concat()).expect("installed");
    follow_quickstart(cluster, "Install", "Unprotect");
    let script = [
        r#"kubectl getvpn diagnose -n shpo 2>errors && exit 1
        grep 'there is no namespace' errors
        for command in status members sa keyservers migration logs 'rsa show' 'rekey --dry-run' 'reregister --dry-run --group'; do
          kubectl getvpn $command cluster -n shop
        done
        kubectl getvpn status -n shop | grep 'Keying *Pairs$'
        kubectl getvpn explain front/web shop/api | grep encrypts
        kubectl getvpn unprotect namespace shpo 2>errors && exit 1
        grep 'kubectl get namespaces' errors
        kubectl getvpn protect namespace front shop data --keying group --timeout 2m
        kubectl getvpn status -n shop | grep 'Keying *Group$'
        "#,
        // These options must produce the same output as kubectl's.
        r#"kubectl -n getvpn-system label getvpngroup cluster team=a
        for options in '-l team=a -o jsonpath={.items[*].spec.groupID}' '-l team=b -o name' '--no-headers -o custom-columns=N:.metadata.name'; do
          diff <(kubectl getvpn groups -A $options) <(kubectl get getvpngroups -A $options)
        done
        kubectl -n getvpn-system wait --for=condition=Ready pod/cluster-ks-0 --timeout=120s
        kubectl getvpn evict cluster FQDN:stolen -n getvpn-system
        timeout 3 kubectl getvpn logs cluster -n getvpn-system --since 10m -f >log || test $? = 124
        grep FQDN:stolen log
        "#,
        TYPE_PASSPHRASE,
        &section(RESTORE_PAGE, "What to back up", "On hosts", "sh"),
        "kubectl getvpn members cluster --evicted -n getvpn-system | grep FQDN:stolen\n",
        TYPE_PASSPHRASE,
        &section(RESTORE_PAGE, "Restore the signing key", "", "sh"),
        "kubectl getvpn connectivity-test -n shop\n",
    ];
    run(cluster, &script.concat()).expect("all commands succeed");
    follow_quickstart(cluster, "Unprotect", "");
}
