//! Which namespaces the operator labels for the chart's `protect` values, and which it reports.

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::cluster::coverage::CoveragePlanner;
use operator_core::cluster::member::{MemberInputs, plan_member};
use operator_core::cluster::{Object, ObjectKind, Options};
use operator_core::pods::namespace_protection::coverage::{
    AdmissionScan, COVERED_ANNOTATION, Coverage, IGNORE_DRIVERS_ANNOTATION,
};
use operator_core::pods::namespace_protection::webhooks::Webhooks;
use operator_core::pods::namespace_protection::{GroupName, NamespaceProtection};
use operator_core::traffic::ledgers::Ledgers;
use serde_json::{Value, json};

use crate::index::{Cluster, parse, pod};
use crate::problems::plan_group;

const OLD: &str = "1970-01-01T00:00:01Z";
const INSTALLED: &str = "1970-01-01T00:00:02Z";

/// The operator's namespace is `shop`.
struct Covered {
    cluster: Cluster,
    group: GetVpnGroup,
    protection: NamespaceProtection,
}

impl Covered {
    fn new(has_pair_keys: bool) -> Self {
        let coverage = Coverage {
            namespaces: vec!["*".to_owned()],
            except: vec!["legacy-*".to_owned()],
            operator_namespace: "shop".to_owned(),
        };
        let options = Options { namespace: "shop".to_owned(), coverage, ..Options::default() };
        let mut cluster = Cluster::with_options(options);
        cluster.advance(100);
        let protection = NamespaceProtection {
            group: GroupName::default_in("shop"),
            existing: None,
            placement: crds::v1alpha1::MemberPlacement::Node,
            operator_namespace: "shop".to_owned(),
            has_pair_keys,
            group_namespaces: Vec::new(),
        };
        let [mut group, rules] =
            protection.build_group_manifests(&["later".into()].into(), true, "");
        let ready = json!({ "type": "Ready", "status": "True", "reason": "", "message": "", "lastTransitionTime": OLD });
        group["status"] = json!({ "conditions": [ready] });
        cluster.apply(Object::Group(parse(group.clone())));
        cluster.apply(Object::Association(parse(rules)));
        let mut covered = Self { cluster, group: parse(group), protection };
        covered.scan(Some(INSTALLED), &[]);
        covered
    }

    /// Each of `serving` gets a webhook that must admit every pod.
    fn scan(&mut self, since: Option<&str>, serving: &[&str]) {
        let rule = json!({ "apiGroups": [""], "operations": ["CREATE"], "resources": ["pods"] });
        let webhooks = serving.iter().map(|namespace| {
            parse(json!({ "webhooks": [{
                "name": "policy.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
                "clientConfig": { "service": { "namespace": namespace, "name": "policy" } }, "rules": [rule],
            }] }))
        });
        self.cluster.index.set_admission(AdmissionScan {
            webhooks: Webhooks::new(Vec::new(), webhooks.collect()),
            covered_since: parse::<Option<Time>>(json!(since)),
        });
    }

    fn add_namespace(&mut self, name: &str, created: &str, labels: Value) {
        let metadata = json!({ "name": name, "creationTimestamp": created, "labels": labels });
        self.cluster.apply(Object::Namespace(parse(metadata)));
    }

    fn add_driver(&mut self, namespace: &str) {
        let mut driver = pod(5, |_| ());
        driver["metadata"]["namespace"] = json!(namespace);
        driver["spec"]["containers"] = json!([{ "name": "a", "image": "csi-attacher" }]);
        self.cluster.apply(Object::Pod(parse(driver)));
    }

    fn list_unlabelled(&self) -> Vec<String> {
        let view = self.cluster.view();
        CoveragePlanner::new(&view, &self.group).expect("the default group").list_unlabelled()
    }

    /// Writes the skipped namespaces to the status, and returns the problems about coverage.
    fn reconcile(&mut self) -> Vec<String> {
        let status = plan_group(&mut self.cluster, &self.group);
        self.group.status.get_or_insert_default().skipped_namespaces = status.skipped_namespaces;
        let problems = status.health.expect("a list").problems.into_iter();
        let others = problems.filter(|problem| !problem.object.starts_with("GetVpnGroup/"));
        others.map(|problem| format!("{:?}: {}", problem.severity, problem.message)).collect()
    }
}

#[test]
fn existing_infrastructure_is_reported_and_a_new_namespace_is_always_labelled() {
    let mut covered = Covered::new(true);
    for name in ["app", "driver", "policy", "legacy-db", "kube-system", "kube-flannel"] {
        covered.add_namespace(name, OLD, json!({}));
    }
    covered.add_namespace("later", INSTALLED, json!({}));
    covered.add_namespace("off", OLD, json!({ "getvpn.dev/injection": "disabled" }));
    covered.add_namespace("released", INSTALLED, json!({ "getvpn.dev/released": "1" }));
    covered.add_driver("driver");
    covered.add_driver("later");
    covered.scan(Some(INSTALLED), &["policy", "later"]);
    assert_eq!(covered.list_unlabelled(), ["app", "later"]);
    let problems = covered.reconcile();
    let reasons = [
        ("driver", "has a storage driver, in pod `web-5`"),
        ("kube-flannel", "is a system namespace"),
        ("off", "has the label `getvpn.dev/injection=disabled`"),
        ("policy", "serves the admission webhook `policy.example.com`"),
        ("released", "was released by `unprotect --now`"),
    ];
    let describe = |(name, reason)| {
        format!("Warning: namespace `{name}` is not protected, because it {reason}")
    };
    assert_eq!(problems, reasons.map(describe));

    // A driver is restarted, and a webhook is installed again.
    let now = covered.cluster.now.instant;
    covered.cluster.index.delete(ObjectKind::Pod, "driver", "web-5", now);
    covered.scan(Some(INSTALLED), &[]);
    assert_eq!(covered.list_unlabelled(), ["app", "later"]);
    assert_eq!(covered.reconcile(), problems);
}

#[test]
fn no_namespace_is_labelled_before_its_prerequisites() {
    let start = |has_pair_keys| {
        let mut covered = Covered::new(has_pair_keys);
        covered.add_namespace("app", OLD, json!({}));
        covered.add_namespace("later", INSTALLED, json!({}));
        covered
    };
    let mut covered = start(false);
    assert_eq!(covered.list_unlabelled(), [""; 0]);
    let problems = covered.reconcile();
    assert!(problems[0].starts_with(
        "Error: namespace `later` can start no pods: the group `cluster` has no pair keys"
    ));
    assert!(problems[1].starts_with("Warning: namespace `app` is not protected"), "{problems:?}");

    let mut covered = start(true);
    covered.group.status = None;
    assert_eq!(covered.list_unlabelled(), ["later"], "running pods wait for the key servers");
    covered.scan(None, &[]);
    assert_eq!(covered.list_unlabelled(), [""; 0]);
    assert!(covered.reconcile()[0].starts_with("Error: the policy's binding"));

    let mut covered = start(true);
    covered.group.metadata.deletion_timestamp = serde_json::from_value(json!(INSTALLED)).ok();
    covered.group.metadata.finalizers =
        Some(vec![operator_core::objects::labels::FINALIZER.into()]);
    assert_eq!(covered.list_unlabelled(), [""; 0]);
    let health = plan_group(&mut covered.cluster, &covered.group).health;
    assert!(json!(health).to_string().contains("the operator then creates it again"), "{health:?}");
}

#[test]
fn a_protected_namespace_names_its_cycles_and_its_way_out() {
    let list_remedies = |name: &str, annotations: Value, serving: &[&str]| {
        let mut covered = Covered::new(true);
        covered.add_namespace(name, INSTALLED, json!({ "getvpn.dev/injection": "protect" }));
        covered.add_driver(name);
        covered.scan(Some(INSTALLED), serving);
        let mut member = covered.protection.build_group_member_manifest(name);
        member["metadata"]["annotations"] = annotations;
        let member: GroupMember = parse(member);
        covered.cluster.apply(Object::Member(Box::new(member.clone())));
        let inputs = MemberInputs::new(&member);
        let status = plan_member(&covered.cluster.view(), &inputs, &mut Ledgers::default()).status;
        let mut problems = status.health.expect("a list").problems;
        problems.retain(|problem| ["StartCycle", "NoLongerCovered"].contains(&&*problem.reason));
        problems.into_iter().map(|problem| problem.remedy).collect::<Vec<_>>()
    };
    let except = "add `later` to the chart value `protect.except`, and run `kubectl getvpn unprotect namespace later`";
    let no_driver = json!({ COVERED_ANNOTATION: "true", IGNORE_DRIVERS_ANNOTATION: "true" });
    assert_eq!(list_remedies("later", no_driver.clone(), &[]), [""; 0]);
    assert_eq!(list_remedies("later", no_driver.clone(), &["later"]), [except]);
    assert!(list_remedies("later", json!({}), &[])[0].starts_with(except));
    assert_eq!(
        list_remedies("legacy-db", no_driver, &[]),
        ["to turn it off, run `kubectl getvpn unprotect namespace legacy-db`"]
    );
}
