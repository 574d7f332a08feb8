//! The namespaces that the chart's `protect` values cover. The chart's admission policies have the
//! same definition in CEL.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::webhooks::Webhooks;

/// The admission policy that refuses the pods of a new namespace until it has its label. The name
/// of its binding continues with a hash of the coverage.
pub const UNLABELLED_POLICY: &str = "getvpn-unlabelled-namespaces";

/// Marks a GroupMember that was created because its namespace was covered.
pub const COVERED_ANNOTATION: &str = "getvpn.dev/covered";
/// Says that the pods of a GroupMember only look like a driver that key servers need.
pub const IGNORE_DRIVERS_ANNOTATION: &str = "getvpn.dev/ignore-drivers";

const SYSTEM_NAMESPACES: [&str; 3] = ["kube-node-lease", "kube-public", "kube-system"];

/// Each pattern is a name, or a prefix followed by `*`.
#[derive(Clone, Debug, Default)]
pub struct Coverage {
    pub namespaces: Vec<String>,
    pub except: Vec<String>,
    pub operator_namespace: String,
}

impl Coverage {
    pub fn is_enabled(&self) -> bool {
        !self.namespaces.is_empty()
    }

    pub fn covers(&self, name: &str) -> bool {
        matches_any(&self.namespaces, name)
            && !self.excepts(name)
            && name != self.operator_namespace
            && !SYSTEM_NAMESPACES.contains(&name)
    }

    pub fn excepts(&self, name: &str) -> bool {
        matches_any(&self.except, name)
    }

    /// Says how to stop covering `name`.
    pub fn describe_exception(&self, name: &str) -> String {
        if self.namespaces.iter().any(|listed| listed == name) {
            format!("remove `{name}` from the chart value `protect.namespaces`")
        } else {
            format!("add `{name}` to the chart value `protect.except`")
        }
    }
}

fn matches_any(patterns: &[String], name: &str) -> bool {
    patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => pattern == name,
    })
}

/// What the operator polls of the API server's admission control.
#[derive(Debug, Default, PartialEq)]
pub struct AdmissionScan {
    pub webhooks: Webhooks,
    /// The creation time of the binding of [`UNLABELLED_POLICY`], if it exists. The policy and the
    /// operator both take it to tell new namespaces from those that may have running pods.
    pub covered_since: Option<Time>,
}
