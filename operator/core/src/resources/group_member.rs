//! GroupMember logic: status reporting for member pods, and certificate issuance for members that
//! are not pods.

pub mod certificate;
pub mod events;
pub mod gateway;
pub mod node_limitations;
pub mod orphans;
pub mod pods;
pub mod policy_coverage;
pub mod selector;
pub mod status;
pub mod warnings;
