//! Tests of complete exchanges between a member and a key server, in virtual time.

mod admission;
mod eviction;
mod hostile;
mod inband;
mod policy_rules;
mod private_values;
mod registration_certificate;
mod registration_psk;
mod rejections;
mod rekey;
mod rekey_authentication;
mod rekey_content;
mod rekey_fragments;
mod reliability;
mod sa_init;
