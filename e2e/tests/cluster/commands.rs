//! Runs every command that changes a cluster twice, undone, interrupted, and with one permission
//! missing. The last rows uninstall getvpn, so these tests get a stage of their own.

mod facts;
mod relay;
mod user;

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::Cluster;
use serde_json::json;

use crate::command_line::Plugin;
use crate::links::sites::{OUTSIDE, SHOP, SIDECARS, Sites};
use crate::shared_group::pod_manifest;
use facts::Facts;
use relay::{Relay, Request};

const TARGET: &str = "target";
const PROTECT: &str = "protect namespace target --placement node --hold-seconds 1";
const PROTECT_SIDECARS: &str = "protect namespace target --placement sidecar --hold-seconds 1";
const UNPROTECT: &str = "unprotect namespace target";
const ADD_HOST: &str =
    "member add db --address 10.7.0.1 --group getvpn-system/cluster -n getvpn-system";
const REPLACE_HOST: &str = "member add db --address 10.7.0.1 -n getvpn-system --replace";
const REMOVE_HOST: &str = "member remove db -n getvpn-system";
const EVICT: &str = "evict FQDN:gone.example -n getvpn-system";
const ADMIT: &str = "admit FQDN:gone.example -n getvpn-system";
const LINK: &str = "link add west east";
const UNLINK: &str = "link remove west east";
const INSTALL: &str = "install --chart CHART -- --set VALUES";
const UNINSTALL: &str = "uninstall --yes";

const GATEWAY: &str = "{ apiVersion: getvpn.dev/v1alpha1, kind: GroupMember,
  metadata: { name: gateway, namespace: getvpn-system }, spec: { groupRef: { name: cluster } } }";

/// What is true of a namespace only while it leaves or joins.
const IN_STEPS: &[&str] = &[
    "target/protected step",
    "target/protected /spec/direction",
    "target/protected getvpn.dev/unprotect",
    "target/protected is being deleted",
    "Namespace target getvpn.dev/injection=disabled",
];

struct Row {
    command: &'static str,
    /// The commands of the plugin or of kubectl that lead to the state before.
    undo: &'static [&'static str],
    /// Parts of the facts that may hold in between, although they do neither before nor after.
    in_between: &'static [&'static str],
    /// The exit code, and that of a repetition.
    codes: [i32; 2],
    /// Helm makes hundreds of requests. Only every so many are tried.
    stride: usize,
}

const fn row(command: &'static str, undo: &'static [&'static str]) -> Row {
    Row { command, undo, in_between: &[], codes: [0, 0], stride: 1 }
}

#[rustfmt::skip]
const TABLE: &[Row] = &[
    Row { in_between: IN_STEPS, codes: [0, 2], ..row("unprotect namespace target --timeout 4m", &[PROTECT_SIDECARS]) },
    Row { in_between: IN_STEPS, ..row(PROTECT, &[UNPROTECT]) },
    Row { in_between: IN_STEPS, codes: [0, 2], ..row(UNPROTECT, &[PROTECT]) },
    Row { in_between: IN_STEPS, ..row("unprotect namespace target --now", &[UNPROTECT, PROTECT]) },
    row("migration --retry -n target", &[
        "kubectl -n target annotate groupmember protected getvpn.dev/reconcile=paused getvpn.dev/retry-requested-at-",
        r#"kubectl -n target patch groupmember protected --subresource=status --type=merge -p {"status":{"migration":{"failure":"lost","lastHandledRetry":""}}}"#,
    ]),
    row("member certificate gateway -n getvpn-system --directory FILES", &[
        r#"kubectl -n target patch groupmember protected --subresource=status --type=merge -p {"status":{"migration":{"failure":null,"lastHandledRetry":null}}}"#,
        "kubectl -n target annotate groupmember protected getvpn.dev/reconcile-",
        "kubectl apply -f FILES/gateway.yaml",
    ]),
    row("reregister bystander -n shop", &["kubectl delete -f FILES/gateway.yaml --ignore-not-found"]),
    row("rekey -n getvpn-system", &[]),
    row("rsa import -n getvpn-system --file FILES/key.pem --label e2e --overwrite", &[]),
    row("rsa rotate -n getvpn-system", &[]),
    row(EVICT, &[ADMIT]),
    Row { codes: [0, 1], ..row(ADMIT, &[EVICT]) },
    // The lab tests recover a group that has really lost its quorum.
    Row { codes: [1, 1], ..row("recover -n getvpn-system", &[]) },
    row(ADD_HOST, &[REMOVE_HOST]),
    row(REPLACE_HOST, &[REPLACE_HOST]),
    Row { in_between: &["db is being deleted"], codes: [0, 2], ..row(REMOVE_HOST, &[ADD_HOST]) },
    row("link add west east --cut-flows", &[UNLINK]),
    Row { codes: [0, 2], ..row(UNLINK, &[LINK]) },
    Row { in_between: &["getvpn.dev/abandon-link"], codes: [0, 2], ..row("link remove west east --now", &[LINK]) },
    Row { stride: 15, ..row(INSTALL, &[UNINSTALL]) },
    Row { stride: 15, in_between: &["west"], ..row(UNINSTALL, &[INSTALL, PROTECT]) },
];

/// The commands that only read, or work without a cluster.
#[rustfmt::skip]
const OTHER_COMMANDS: &[&str] = &[
    "completion", "connectivity-test", "diagnose", "edges", "encrypt-status", "explain", "exposure", "groups", "import",
    "keyservers", "lab", "link status", "logs", "member config", "members", "network-policies",
    "opening", "preflight", "report", "rsa export", "rsa show", "sa", "site", "status", "sysdump", "version",
];

struct Bench<'a> {
    sites: &'a Sites,
    relay: Relay,
    /// `FILES` in a command stands for it.
    files: tempfile::TempDir,
}

impl<'a> Bench<'a> {
    fn new(sites: &'a Sites) -> Self {
        sites.unlink();
        for site in sites.both() {
            for namespace in [SHOP, SIDECARS, OUTSIDE] {
                site.kubectl(namespace, "delete deployments,pods,services --all");
            }
            site.pod(SHOP, "bystander");
        }
        let west = &sites.west;
        let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": TARGET,
            "labels": { "pod-security.kubernetes.io/enforce": "privileged" } } });
        let pod = pod_manifest("web", &west.node.name, "sleep 86400");
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "web" },
            "spec": {
                "selector": { "matchLabels": pod["metadata"]["labels"] },
                "template": { "metadata": { "labels": pod["metadata"]["labels"] }, "spec": pod["spec"] },
            },
        });
        for object in [namespace, deployment] {
            west.cluster.apply(TARGET, &object.to_string()).expect("applied");
        }
        west.kubectl(TARGET, "rollout status deployment/web");
        let bench = Self {
            sites,
            relay: Relay::start(sites),
            files: tempfile::tempdir().expect("a directory"),
        };
        let write =
            |name, text: &str| std::fs::write(bench.files.path().join(name), text).expect(name);
        write("gateway.yaml", GATEWAY);
        write("input", "a long enough passphrase\n");
        let export = bench.build_command("rsa export -n getvpn-system", &[]).output();
        write("key.pem", &String::from_utf8_lossy(&export.expect("it runs").stdout));
        bench
    }

    fn expand(&self, command: &str) -> String {
        command
            .replace("CHART", &crate::uninstallation::chart_path("getvpn"))
            .replace("VALUES", e2e_cluster::CHART_VALUES)
            .replace("FILES", &self.files.path().display().to_string())
    }

    fn build_command(&self, command: &str, flags: &[&str]) -> Command {
        let mut plugin = Plugin::command(&self.sites.west.cluster);
        plugin.env("KUBECONFIG", self.relay.kubeconfig());
        plugin.args(flags).args(self.expand(command).split(' ')).process_group(0);
        plugin.stdin(File::open(self.files.path().join("input")).expect("written"));
        plugin.stdout(Stdio::piped()).stderr(Stdio::piped());
        plugin
    }

    /// Returns `None` in place of the exit code if the relay has interrupted the command.
    fn run(&self, command: &str, flags: &[&str]) -> Option<i32> {
        let output = self.relay.watch(&mut self.build_command(command, flags));
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let lines: Vec<_> = text.lines().collect();
        let end = lines[lines.len().saturating_sub(4)..].join("\n    ");
        println!("  $ {command}: {}\n    {end}", output.status);
        output.status.code()
    }

    fn read_facts(&self) -> Facts {
        facts::read(self.sites)
    }

    #[track_caller]
    fn wait_for(&self, expected: &Facts, situation: &str) {
        let check = || {
            let found = self.read_facts();
            let extra = &found - expected;
            let missing = expected - &found;
            ensure!(found == *expected, "unexpected: {extra:#?}\nmissing: {missing:#?}");
            Ok(Some(()))
        };
        let result = Cluster::wait_for(situation, Duration::from_secs(40), check);
        result.unwrap_or_else(|error| panic!("{error:#}"));
    }

    /// An undo may find nothing to do, so the facts decide whether it has worked.
    fn undo(&self, row: &Row) {
        for command in row.undo {
            match self.expand(command).strip_prefix("kubectl ") {
                Some(rest) => drop(
                    self.sites
                        .west
                        .cluster
                        .kubectl(&rest.split(' ').collect::<Vec<_>>())
                        .expect(rest),
                ),
                None => _ = self.run(command, &[]),
            }
        }
    }

    fn check(&self, row: &Row) {
        println!("{}: twice, and undone", row.command);
        self.undo(row);
        let before = self.read_facts();
        assert_eq!(self.run(row.command, &[]), Some(row.codes[0]));
        let requests = self.relay.take_requests();
        let after = self.read_facts();
        assert_eq!(self.run(row.command, &[]), Some(row.codes[1]));
        self.wait_for(&after, "a repetition to change nothing");
        self.undo(row);
        self.wait_for(&before, "the undo to leave nothing");

        let ends = Ends { row, before, after };
        self.check_permissions(&ends, &requests);
        self.check_interruptions(&ends, requests.iter().filter(|request| request.is_write).count());
    }

    fn check_permissions(&self, ends: &Ends<'_>, requests: &[Request]) {
        let row = ends.row;
        let all: BTreeSet<_> = requests.iter().map(|request| &request.permission).collect();
        for permission in all.into_iter().step_by(row.stride.div_ceil(3)) {
            println!("{}: without {permission:?}", row.command);
            user::grant_all_but(self.sites, permission);
            let code = self.run(row.command, &["--as", user::NAME]);
            let found = self.read_facts();
            if found == ends.before {
                continue;
            }
            // Only a command that strengthens may stop halfway, and only because it cannot watch.
            let is_read = ["get", "list", "watch"].contains(&permission.verb);
            let may_stop = is_read && code != Some(2) && !ends.weakens();
            assert!(
                code == Some(0) || may_stop,
                "it failed after it had changed {:#?}",
                &found ^ &ends.before
            );
            ends.assert_on_the_way(&found);
            self.undo(row);
            self.wait_for(&ends.before, "the undo to leave nothing");
        }
    }

    fn check_interruptions(&self, ends: &Ends<'_>, writes: usize) {
        let row = ends.row;
        if writes > 1 {
            println!("{}: interrupted halfway, and undone", row.command);
            self.relay.interrupt_after(writes / 2, true);
            assert_eq!(self.run(row.command, &[]), None);
            ends.assert_on_the_way(&self.read_facts());
            self.undo(row);
            self.wait_for(&ends.before, "the undo to leave nothing");
        }
        println!("{}: interrupted after each write, and continued", row.command);
        self.relay.interrupt_after(row.stride, true);
        let code = loop {
            if let Some(code) = self.run(row.command, &[]) {
                break code;
            }
            ends.assert_on_the_way(&self.read_facts());
            self.relay.interrupt_after(row.stride, false);
        };
        assert!(row.codes.contains(&code));
        self.wait_for(&ends.after, "the same result as without interruptions");
    }
}

/// The facts before and after a command.
struct Ends<'a> {
    row: &'a Row,
    before: Facts,
    after: Facts,
}

impl Ends<'_> {
    fn weakens(&self) -> bool {
        self.after.len() < self.before.len() || self.row.command.contains("--now")
    }

    /// Asserts that nothing is set or missing that the user neither had nor asked for.
    #[track_caller]
    fn assert_on_the_way(&self, found: &Facts) {
        let mut wrong =
            &(found - &(&self.before | &self.after)) | &(&(&self.before & &self.after) - found);
        wrong.retain(|fact| !self.row.in_between.iter().any(|part| fact.contains(part)));
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}

#[test]
fn the_table_has_every_command_that_changes_a_cluster() {
    let plugin = <kubectl_getvpn::cli::Arguments as clap::CommandFactory>::command();
    for command in plugin.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        let mut names: Vec<_> =
            command.get_subcommands().map(|inner| format!("{name} {}", inner.get_name())).collect();
        if names.is_empty() || OTHER_COMMANDS.contains(&name) {
            names = vec![name.to_owned()];
        }
        for name in names {
            let has_row = TABLE.iter().any(|row| row.command.starts_with(&format!("{name} ")));
            assert!(has_row != OTHER_COMMANDS.contains(&name.as_str()), "{name}");
        }
    }
}

#[test]
#[ignore = "needs two clusters"]
fn no_command_leaves_anything_weaker_than_the_user_asked_for() {
    let sites = Sites::connect();
    let bench = Bench::new(&sites);
    let first = std::env::var("GETVPN_FIRST_COMMAND").unwrap_or_default();
    let rows = TABLE.iter().skip_while(|row| !row.command.starts_with(&first));
    // Each row prepares its own state, so one failure need not hide the others.
    let failed = rows.filter(|row| catch_unwind(AssertUnwindSafe(|| bench.check(row))).is_err());
    assert_eq!(failed.map(|row| row.command).collect::<Vec<_>>(), [""; 0]);
}
