//! Runs the manual's pages for Kubernetes, in order and from their text.

use std::process::Command;

use e2e::cluster::{Cluster, TOOLS_IMAGE};
use e2e::manual::{run_script, section};
use e2e_cluster::kubectl::{helm_path, kubectl_path};

const INSTALL_PAGE: &str = include_str!("../../../docs/how-to/install-with-helm.md");
const QUICKSTART_PAGE: &str = include_str!("../../../docs/tutorial/first-group.md");
const RESTORE_PAGE: &str = include_str!("../../../docs/how-to/backup-and-restore.md");
const NODE_PAGE: &str = include_str!("../../../docs/how-to/pods-without-privilege.md");

const TYPE_PASSPHRASE: &str = "exec <<<'the passphrase of the signing key'\n";

/// Installs getvpn on a cluster that does not have it, and ends with running node agents.
pub(crate) fn follow_pages_from_installation_to_node_mode(cluster: &Cluster) {
    // The quickstart repeats the commands of the installation page, so they need to run only once.
    for command in section(QUICKSTART_PAGE, "Install", "Encrypt an application", "sh").lines() {
        assert!(INSTALL_PAGE.contains(command.trim()), "{command}");
    }
    let script = [
        r#"PATH=${KUBECTL%/*}:${HELM%/*}:$PATH
        helm package "$REPOSITORY/charts/getvpn"
        "#,
        // The test cluster cannot pull images.
        &format!("sed -i 's|busybox:.*|{TOOLS_IMAGE}|' examples/kubernetes/shop/*.yaml\n"),
        &section(INSTALL_PAGE, "Helm", "Without Helm", "sh"),
        &section(QUICKSTART_PAGE, "Encrypt an application", "Clean up", "sh"),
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
        &section(QUICKSTART_PAGE, "Clean up", "", "sh"),
        // The test cluster has its own CNI directories.
        &section(
            NODE_PAGE,
            "1. Install the agents",
            "2. Choose the pods",
            "sh",
        )
        .replace("nodeAgent.enabled=true", e2e_cluster::CHART_VALUES),
    ];
    let mut bash = Command::new("bash");
    bash.env("KUBECONFIG", cluster.paths.kubeconfig())
        .env("KUBECTL", kubectl_path(&cluster.paths).expect("kubectl"))
        .env("HELM", helm_path(&cluster.paths).expect("helm"));
    run_script(&mut bash, &script.concat()).expect("all commands succeed");
}
