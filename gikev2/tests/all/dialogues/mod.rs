//! Tests of complete exchanges between a member and a key server, in virtual time.

mod admission;
mod eviction;
mod hostile;
mod inband;
mod opening;
mod policy_rules;
mod private_values;
mod refusals;
mod registration_certificate;
mod registration_psk;
mod rekey;
mod rekey_authority;
mod rekey_content;
mod rekey_fragments;
mod reliability;
