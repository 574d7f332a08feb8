//! End-to-end tests of the packet path, using independent ciphers, independently built packets,
//! reference vectors and malicious input.

mod cipher;
mod hostile;
mod many;
mod offenders;
mod packet;
mod pair_keys;
mod paths;
mod receiving;
mod reference;
mod segments;
mod sending;
mod sizes;
mod world;
