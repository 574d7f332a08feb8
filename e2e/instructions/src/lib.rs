//! Benchmarks measured in CPU instructions, so that results do not depend on machine load.
//!
//! `cargo xtask instructions` runs each [`Case`] under callgrind with two iteration counts. It
//! divides the difference by the units of work done, which cancels out the setup cost.
//!
//! The packet cases use a no-op cipher ([`packet_path::NoCipher`]) so that only getvpn's code is
//! counted. The crypto library's cost depends on the CPU that valgrind emulates.

pub mod messages;
pub mod multicast_rekey;
pub mod packet_path;

/// A benchmark case that can be run for any number of iterations.
pub struct Case {
    /// The case name, used on the command line and in the results table.
    pub name: &'static str,
    /// The unit of work for which instructions are reported, such as "packet".
    pub unit: &'static str,
    /// The number of units of work in one iteration.
    pub units_per_iteration: u64,
    /// A setup function that returns a closure running one iteration.
    pub prepare: fn() -> Box<dyn FnMut()>,
}

impl Case {
    /// Creates a case that does one unit of work per iteration.
    fn single_unit(
        name: &'static str,
        unit: &'static str,
        prepare: fn() -> Box<dyn FnMut()>,
    ) -> Self {
        Self { name, unit, units_per_iteration: 1, prepare }
    }
}

/// Returns all benchmark cases in the order of the results table.
pub fn cases() -> Vec<Case> {
    let mut cases = packet_path::cases();
    cases.extend(messages::cases());
    cases.extend(multicast_rekey::cases());
    cases
}
