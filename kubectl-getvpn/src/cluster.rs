//! Inspection and management of groups on a Kubernetes cluster.
//!
//! Resources and their status come from the API server. Key servers are queried through a port
//! forward, using the client certificate in the Secret `GROUP-admin` (or `GROUP-reader` for
//! read-only access). Members are queried by `exec` in their sidecar. Users need RBAC permissions
//! only for these operations.

pub mod addresses;
pub mod arguments;
pub mod certificate;
pub mod connection;
pub mod connectivity;
pub mod diagnosis;
pub mod diagnosis_context;
pub mod error;
pub mod exposure;
pub mod gateway_config;
pub mod key_servers;
pub mod member;
pub mod object_reference;
pub mod port_forward;
pub mod protected_flows;
pub mod protection;
pub mod resources;
pub mod signing_key;
pub mod system_dump;
pub mod table;
