//! The pods that a policy applies to.

use serde_json::Value;

use super::dialect::{Dialect, specs};
use super::label::Label;
use super::{NamespacePods, calico};
use crate::objects::labels::{Labels, NAMESPACE_NAME_LABEL};
use crate::objects::list_utils::array_items;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    /// Two expressions in Calico's selector language.
    Calico { pods: String, namespaces: String },
    /// Two Kubernetes label selectors. `null` matches everything.
    Labels { pods: Value, namespaces: Value },
}

/// Returns the subjects of a policy. Policies for nodes have none.
pub(super) fn parse(dialect: Option<Dialect>, policy: &Value) -> Vec<Subject> {
    let spec = &policy["spec"];
    let labels = |pods: &Value, namespaces: &Value| Subject::Labels {
        pods: pods.clone(),
        namespaces: namespaces.clone(),
    };
    let peer = |it: &Value| labels(&it["podSelector"], &it["namespaceSelector"]);
    let is_for_pods = |it: &&Value| it.is_object() && it["nodeSelector"].is_null();
    match dialect {
        None => vec![labels(&Value::Null, &Value::Null)],
        Some(Dialect::Cilium) => specs(policy)
            .filter(is_for_pods)
            .map(|it| labels(&it["endpointSelector"], &Value::Null))
            .collect(),
        Some(Dialect::Antrea) => array_items(&spec["ingress"])
            .chain(array_items(&spec["egress"]))
            .chain([spec])
            .flat_map(|it| array_items(&it["appliedTo"]).filter(is_for_pods))
            .map(peer)
            .collect(),
        // An ApplicationNetworkPolicy selects pods like a NetworkPolicy.
        Some(Dialect::Eks) if spec["subject"].is_null() => vec![peer(spec)],
        Some(Dialect::Admin | Dialect::Eks) => vec![match &spec["subject"]["pods"] {
            Value::Null => labels(&Value::Null, &spec["subject"]["namespaces"]),
            pods => peer(pods),
        }],
        Some(Dialect::Calico) => {
            let text = |key: &str| spec[key].as_str().unwrap_or_default().to_owned();
            vec![Subject::Calico { pods: text("selector"), namespaces: text("namespaceSelector") }]
        }
    }
}

/// One pod. Its labels are `None` if they are unknown.
pub(super) struct Target<'a> {
    pub(super) namespace: &'a NamespacePods<'a>,
    pub(super) pod: Option<&'a Labels>,
}

impl Target<'_> {
    fn namespace_label(&self, key: &str) -> Label<'_> {
        match key {
            NAMESPACE_NAME_LABEL | "projectcalico.org/name" => Label::Value(self.namespace.name),
            _ => Label::find(self.namespace.labels, key),
        }
    }

    /// Looks up a pod label, or one of the labels that Calico and Cilium add.
    fn pod_label(&self, key: &str) -> Label<'_> {
        const SOURCES: [&str; 2] = ["k8s:", "any:"];
        const NAMESPACE_LABELS: [&str; 2] = ["pcns.", "io.cilium.k8s.namespace.labels."];
        const ADDED: [&str; 3] = ["projectcalico.org/", "pcsa.", "io.cilium."];
        let key = SOURCES.iter().find_map(|it| key.strip_prefix(it)).unwrap_or(key);
        if let Some(key) = NAMESPACE_LABELS.iter().find_map(|it| key.strip_prefix(it)) {
            return self.namespace_label(key);
        }
        match key {
            "projectcalico.org/namespace" | "io.kubernetes.pod.namespace" => {
                Label::Value(self.namespace.name)
            }
            _ if key.starts_with("reserved:") => Label::Absent,
            // A pod gets getvpn's labels only when it joins.
            _ if key.contains(':') || key.contains("getvpn.dev/") => Label::Unknown,
            _ if ADDED.iter().any(|it| key.starts_with(it)) => Label::Unknown,
            _ => Label::find(self.pod, key),
        }
    }
}

impl Subject {
    pub(super) fn may_select(&self, target: &Target<'_>) -> bool {
        let of_pod = |key: &str| target.pod_label(key);
        let of_namespace = |key: &str| target.namespace_label(key);
        match self {
            Self::Calico { pods, namespaces } => {
                calico::may_match(namespaces, &of_namespace) && calico::may_match(pods, &of_pod)
            }
            Self::Labels { pods, namespaces } => {
                may_match(namespaces, &of_namespace) && may_match(pods, &of_pod)
            }
        }
    }
}

fn may_match<'a>(selector: &Value, lookup: &dyn Fn(&str) -> Label<'a>) -> bool {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| lookup(key).satisfies(|it| value == it));
    let expressions = array_items(&selector["matchExpressions"]).map(|expression| {
        let label = lookup(expression["key"].as_str()?);
        let is_listed = |value: &str| array_items(&expression["values"]).any(|it| it == value);
        match expression["operator"].as_str()? {
            "In" => label.satisfies(is_listed),
            "NotIn" => label.satisfies(is_listed).map(|it| !it),
            "Exists" => label.satisfies(|_| true),
            "DoesNotExist" => label.satisfies(|_| true).map(|it| !it),
            _ => None,
        }
    });
    labels.chain(expressions).all(|it| it != Some(false))
}
