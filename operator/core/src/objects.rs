//! What all Kubernetes objects of getvpn share: names, labels, conditions and Events.

pub mod conditions;
pub mod decode;
pub mod events;
pub mod fingerprint;
pub mod labels;
pub mod list_utils;
pub mod names;
pub mod status_writes;
pub mod trace_export;
pub mod versions;
