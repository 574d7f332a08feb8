//! What the Helm charts give, as objects: the roles, the pods, the webhook, the monitoring, and the rules that keep
//! GitOps tools from seeing differences.

mod gitops_health;
mod gitops_rules;
mod monitoring;
mod objects;
mod render;
mod roles;
mod upgrade;
mod values;
mod webhook;
