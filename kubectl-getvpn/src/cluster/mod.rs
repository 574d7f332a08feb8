//! Groups on a Kubernetes cluster: what `kubectl getvpn` shows and changes there.
//!
//! Resources and their status come from the API server. What only key servers know is asked of them through a forwarded
//! port with the client certificate of the Secret `GROUP-admin`, or for reading `GROUP-reader`; what only a member knows, of its sidecar by `exec`. So
//! whoever uses a command needs the rights for these, and no more.

pub mod addresses;
pub mod arguments;
pub mod certificate;
pub mod connection;
pub mod connectivity;
pub mod diagnosis;
pub mod error;
pub mod exposure;
pub mod forward;
pub mod gateway_config;
pub mod key_servers;
pub mod member;
pub mod oversight;
pub mod protected;
pub mod protection;
pub mod reference;
pub mod resources;
pub mod signing_key;
pub mod system_dump;
pub mod table;
