//! Makes pods members, and builds what each member needs to know about its cluster.

pub mod admissions;
pub mod bypass_pods;
pub mod injection;
pub mod member_configuration;
pub mod namespace_protection;
pub mod network_policies;
pub mod node_context;
pub mod presets;
pub mod services;
