//! Tests of the objects that the Helm charts render: roles, pods, the webhook and monitoring. Also
//! checks that GitOps tools see no spurious diffs.

mod gitops_health;
mod gitops_rules;
mod monitoring;
mod objects;
mod render;
mod roles;
mod upgrade;
mod values;
mod webhook;
