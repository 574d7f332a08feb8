//! Which pods belong to a GroupMember, and the certificates of members that are not pods.

pub mod certificate;
pub mod gateway;
pub mod orphans;
pub mod pods;
pub mod selector;
pub mod warnings;
