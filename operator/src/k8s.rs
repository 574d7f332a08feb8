//! Access to the Kubernetes API: requests, watches, server-side apply and Events.

pub mod apply;
pub mod cluster_addresses;
pub mod crd_discovery;
pub mod events;
pub mod kube_requests;
pub mod watch_store;
