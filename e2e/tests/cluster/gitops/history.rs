//! Generates a history of commits, and applies each with pruning.

use std::collections::BTreeSet;

use e2e::cluster::{Cluster, ClusterCapture, Namespace};
use serde_json::{Value, json};

use super::{count_members, start_load, wait_until_protected};
use crate::NODES;
use crate::command_line::Plugin;
use crate::shared_group::{EchoPod, TIMEOUT};

const RANDOM_COMMITS: usize = 5;

#[derive(Clone, Default)]
struct Commit {
    file: String,
    /// The indexes of the namespaces that the user wants protected.
    protected: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    /// Prints for a namespace, which adds it or should change nothing.
    Print(usize),
    PrintWithFlag(usize),
    /// Returns to the file of an earlier commit.
    Revert(usize),
}

struct Repository<'a> {
    home: Namespace<'a>,
    namespaces: [Namespace<'a>; 3],
    pods: Vec<[EchoPod; 2]>,
    commits: Vec<Commit>,
}

pub(super) fn run(cluster: &Cluster, seed: u64) {
    let namespaces = ["e2e-history-a", "e2e-history-b", "e2e-history-c"]
        .map(|name| Namespace::new(cluster, name).expect("a namespace"));
    let start = |namespace| EchoPod::start([(namespace, "client", 0), (namespace, "server", 1)]);
    let mut repository = Repository {
        home: Namespace::new(cluster, "e2e-history-keys").expect("a namespace"),
        pods: namespaces.iter().map(start).collect(),
        namespaces,
        commits: Vec::new(),
    };
    for change in [Change::Print(1), Change::Print(0), Change::PrintWithFlag(1), Change::Revert(0)]
    {
        repository.commit(change);
    }
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..RANDOM_COMMITS {
        repository.commit(match rng.u8(..5) {
            0..=2 => Change::Print(rng.usize(..3)),
            _ => Change::Revert(rng.usize(..repository.commits.len())),
        });
    }
}

impl Repository<'_> {
    fn print(&self, namespace: usize, flags: &[&str]) -> String {
        let group = format!("--group={}/g", self.home.name);
        let name = &self.namespaces[namespace].name;
        let command = ["protect", "namespace", name, &group, "--hold-seconds=1", "--dry-run"];
        Plugin::new(&self.home).run_until_ok(&[&command, flags].concat())
    }

    fn commit(&mut self, change: Change) {
        let head = self.commits.last().cloned().unwrap_or_default();
        let mut next = head.clone();
        match change {
            Change::Revert(commit) => next = self.commits[commit].clone(),
            Change::Print(namespace) => {
                next.file = self.print(namespace, &[]);
                next.protected.insert(namespace);
                let mut lines = next.file.lines();
                let is_kept = head.file.lines().all(|old| lines.any(|new| new == old));
                let is_stable = head.protected != next.protected || head.file == next.file;
                assert!(is_kept && is_stable, "{}\nbecame\n{}", head.file, next.file);
            }
            Change::PrintWithFlag(namespace) => {
                next.file = self.print(namespace, &["--reset-connections"]);
                next.protected.insert(namespace);
            }
        }
        println!("{change:?}: {:?} become {:?}", head.protected, next.protected);

        let staying = &head.protected & &next.protected;
        let capture = ClusterCapture::start(self.home.cluster, &*NODES).expect("a capture");
        let mut loads = Vec::new();
        for &client in &staying {
            capture.add_members(self.pods[client].iter().map(|pod| pod.address));
            for &server in &staying {
                loads.push(start_load(&self.pods[client][0], &self.pods[server][1]));
            }
        }
        self.sync(&head.file, &next.file);
        for (index, namespace) in self.namespaces.iter().enumerate() {
            if next.protected.contains(&index) {
                wait_until_protected(namespace, 2);
            } else {
                let has_left =
                    || Ok(namespace.json(&["groupmember/protected"]).is_err().then_some(()));
                Cluster::wait_for("the GroupMember to go", TIMEOUT, has_left).expect("gone");
                assert_eq!(count_members(namespace), 0);
            }
        }
        for [client, _] in &self.pods {
            self.pods.iter().for_each(|[_, server]| client.wait_until_it_reaches(server.server()));
        }
        loads.iter().for_each(|load| load.check("applied"));
        let counts = capture.finish().expect("a complete capture");
        println!("{counts:?}");
        assert!(counts.plaintext == 0 && (counts.esp > 0 || staying.is_empty()));
        self.commits.push(next);
    }

    /// Does what Flux and Argo CD do. The printed annotations make them keep the Namespaces.
    fn sync(&self, old: &str, new: &str) {
        let cluster = self.home.cluster;
        let apply =
            ["apply", "--server-side", "--force-conflicts", "--field-manager=gitops", "-f", "-"];
        cluster.kubectl_with_input(&apply, new).expect("applied");
        let parse = |file| serde_saphyr::from_multiple::<Value>(file).expect("YAML");
        let identify = |object: &Value| {
            json!([object["kind"], object["metadata"]["namespace"], object["metadata"]["name"]])
        };
        let kept: Vec<_> = parse(new).iter().map(identify).collect();
        for object in parse(old) {
            if object["kind"] != "Namespace" && !kept.contains(&identify(&object)) {
                let delete = ["delete", "--wait=false", "-f", "-"];
                cluster.kubectl_with_input(&delete, &object.to_string()).expect("pruned");
            }
        }
    }
}
