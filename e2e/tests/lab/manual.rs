//! Runs the manual's pages that need no cluster, in order and from their text.

use std::process::Command;

use e2e::manual::{run_script, section};

const SITE_PAGE: &str = include_str!("../../../docs/how-to/key-servers.md");
const RESTORE_PAGE: &str = include_str!("../../../docs/how-to/backup-and-restore.md");
const GATEWAY_PAGE: &str = include_str!("../../../docs/how-to/gateway.md");
const LAB_PAGE: &str = include_str!("../../../docs/tutorial/sites.md");

/// Runs a script in new namespaces, so that its processes and devices disappear when it exits.
fn run_isolated(script: &str) -> String {
    let mut bash = Command::new("unshare");
    bash.args(["--net", "--mount", "--pid", "--kill-child", "--mount-proc", "bash"]);
    run_script(&mut bash, &format!("mount -t tmpfs none /run\n{script}"))
        .expect("all commands succeed")
}

#[test]
#[ignore = "needs root and ping"]
fn lab_tutorial_works_in_order() {
    let output = run_isolated(&section(LAB_PAGE, "One group", "", "sh"));
    assert!(output.contains("have the policy"), "{output}");
}

#[test]
#[ignore = "needs root and ping"]
fn site_page_ends_with_an_eviction_that_survives_the_restore_page() {
    let resources =
        section(SITE_PAGE, "1. Describe the network", "2. Start the key servers", "yaml");
    let assert_rome_is_out = "
        kubectl-getvpn site members wan --evicted | grep FQDN:rome
        ssh rome 'systemctl stop gm-sidecar; systemctl start gm-sidecar'
        ssh rome 'retry sh -c \"gm-sidecar status --config /etc/getvpn/gm.yaml -o json | grep NotAuthorized\"'
        if ssh paris ping -c 1 -W 1 -I 10.1.0.1 10.2.0.1; then exit 1; fi\n";
    let fingerprint =
        "kubectl-getvpn site status -o 'jsonpath={.items[0].groups[0].signingKey.fingerprint}'";
    run_isolated(&[
        include_str!("manual/hosts.sh"),
        &format!("cat >wan.yaml <<'END'\n{resources}END\n"),
        &section(SITE_PAGE, "1. Describe the network", "4. Evict a member", "sh"),
        "ssh paris gm-sidecar status --config /etc/getvpn/gm.yaml | grep -iE 'encrypted.* [1-9]'\n",
        &section(SITE_PAGE, "4. Evict a member", "Change the rules", "sh"),
        assert_rome_is_out,
        &format!("{fingerprint} | grep . >fingerprint\n"),
        &section(RESTORE_PAGE, "On hosts", "Recover from the loss of all data", "sh"),
        &format!("{fingerprint} | grep -Ff fingerprint\n"),
        assert_rome_is_out,
        &section(RESTORE_PAGE, "Recover from the loss of all data", "Restore the signing key", "sh"),
        assert_rome_is_out,
        // Admission must also remove the record, or `apply` would evict the member again.
        "kubectl-getvpn site admit wan rome
        kubectl-getvpn site apply -f wan.yaml
        ssh rome 'systemctl stop gm-sidecar; systemctl start gm-sidecar'
        ssh paris retry ping -c 1 -W 1 -I 10.1.0.1 10.2.0.1",
    ].concat());
}

#[test]
#[ignore = "needs root, ping, bird and keepalived"]
fn site_page_leads_through_the_life_of_a_site() {
    let functions = [
        ("set_up", "1. Describe the network", "4. Evict a member"),
        ("change", "Change the rules", "Add or change a gateway"),
        ("add", "Add or change a gateway", "Renew the certificates"),
        ("renew", "Renew the certificates", "Revoke a stolen key"),
        ("revoke", "Revoke a stolen key", "Remove a gateway"),
        ("remove", "Remove a gateway", "Replace a key server"),
        ("replace", "Replace a key server", ""),
    ]
    .map(|(name, first, next)| {
        format!("page_{name}() {{\n{}}}\n", section(SITE_PAGE, first, next, "sh"))
    });
    let files = [
        (
            "wan.yaml",
            section(SITE_PAGE, "1. Describe the network", "2. Start the key servers", "yaml"),
        ),
        ("keepalived.conf", section(GATEWAY_PAGE, "Two gateways at one site", "", "text")),
    ]
    .map(|(name, text)| format!("cat >{name} <<'END'\n{text}END\n"));
    run_isolated(
        &[
            include_str!("manual/hosts.sh"),
            &files.concat(),
            &functions.concat(),
            include_str!("manual/site_life.sh"),
        ]
        .concat(),
    );
}

#[test]
#[ignore = "needs root and openssl"]
fn site_keeps_edits_and_issues_only_what_openssl_accepts() {
    let resources =
        section(SITE_PAGE, "1. Describe the network", "2. Start the key servers", "yaml");
    let script =
        format!("cat >wan.yaml <<'END'\n{resources}END\n{}", include_str!("manual/site_files.sh"));
    run_isolated(&script);
}

#[test]
#[ignore = "needs openssl"]
fn site_files_are_valid_with_pre_shared_keys_and_an_existing_ca() {
    let script = r#"
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=own -keyout own.key -out own.pem
        cat own.key own.pem >both.pem
        init() { kubectl-getvpn site init -f examples/sites.yaml "$@"; }
        if init --key-servers 192.0.2.1,192.0.2.1; then exit 1; fi
        test ! -e getvpn-site
        init --key-servers 192.0.2.1 --domain example.com --ca-certificate both.pem --ca-key both.pem
        sha256sum getvpn-site/*.key getvpn-site/hosts/*/*.{key,yaml} >sums
        init
        sha256sum --check sums
        test -z "$(find getvpn-site -perm /077)"
        cd getvpn-site/hosts
        openssl verify -CAfile ../../own.pem ks-0/chain.pem
        cmp ../../own.pem ks-0/trust.pem
        grep -A 1 paris.example.com ks-0/psk.yaml | grep -qFf paris/psk.key
        grep 'name: ssh' paris/gm.yaml
        sed -i s,/var/lib/keyserver,data, ks-0/keyserver.yaml
        keyserver check --config ks-0/keyserver.yaml
        gm-sidecar check --files-only --config paris/gm.yaml
    "#;
    let output = run_script(&mut Command::new("bash"), script).expect("all commands succeed");
    assert!(!output.contains("warning:"), "{output}");
}
