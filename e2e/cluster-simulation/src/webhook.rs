//! The injection webhook. This file makes the calls that `operator/src/webhook.rs` makes.

use std::sync::Arc;

use operator_core::cluster::{NamespaceResources, ValidatedNamespace};
use operator_core::pods::injection::{
    InjectionDecision, NamespaceMark, decide_injection_in_marked_namespace,
    decide_injection_in_protected_namespace, needs_current_resources,
};
use serde_json::{Value, json};

use crate::Context;
use crate::manifests::{injection_template, parse};
use crate::operator::Operator;
use crate::user::Namespace;

impl Operator {
    /// Returns whether the pod may be created.
    pub(crate) fn admit(&self, namespace: &Namespace, pod: &mut Value, cx: &mut Context) -> bool {
        let Some(index) = self.any_index(cx) else {
            return false;
        };
        let decide = |resources: &ValidatedNamespace| {
            if namespace.uses_git {
                let mark = NamespaceMark {
                    placement: parse(json!(namespace.placement)),
                    has_left: cx.api.unprotected.contains(namespace.name),
                };
                decide_injection_in_marked_namespace(
                    pod,
                    resources.catalog(),
                    &injection_template(),
                    mark,
                )
            } else {
                decide_injection_in_protected_namespace(
                    pod,
                    resources.catalog(),
                    &injection_template(),
                )
            }
        };
        let view = index.view(cx.clock());
        let cached = view.settings(namespace.name);
        let mut decision = decide(cached);
        let live = cx.api.group_member(namespace.name).cloned().map(Arc::new);
        let members = &cached.resources().members;
        if namespace.uses_git
            && needs_current_resources(&decision, cached.catalog())
            && members.len() != live.iter().len()
        {
            let resources = NamespaceResources {
                members: Vec::from_iter(live),
                ..NamespaceResources::default()
            };
            decision = decide(&ValidatedNamespace::from_resources(
                index.add_other_namespaces(namespace.name, resources),
            ));
        }
        match decision {
            InjectionDecision::Inject(mutation) => {
                json_patch::patch(pod, &parse::<json_patch::Patch>(json!(mutation.patch)))
                    .expect("a patch that applies");
                true
            }
            decision => !matches!(decision, InjectionDecision::Reject(_)),
        }
    }
}
