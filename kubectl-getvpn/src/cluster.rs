//! Commands that inspect and manage groups on a Kubernetes cluster.
//!
//! Resources and their status come from the API server. Key servers are queried through a port
//! forward. The client certificate comes from the Secret `GROUP-admin`, or from `GROUP-reader` for
//! read-only access. Members are queried by running a command in their sidecar (`exec`). Users need
//! no RBAC permissions beyond these operations.

pub mod addresses;
pub mod arguments;
pub mod certificate;
pub mod connection;
pub mod connectivity;
pub mod coverage;
pub mod diagnosis;
pub mod diagnosis_context;
pub mod error;
pub mod exposure;
pub mod gateway_config;
pub mod helm;
pub mod hosts;
pub mod installation;
mod json_path;
pub mod key_servers;
pub mod keying;
pub mod member;
pub mod object_reference;
pub mod permissions;
pub mod pod_networks;
pub mod port_forward;
pub mod preflight;
pub mod prometheus;
pub mod protect_preflight;
pub mod protected_flows;
pub mod resources;
pub mod signing_key;
pub mod steps;
pub mod support_bundle;
pub mod table;
