//! The configuration that a seed chooses for a run.

use super::rng::Rng;

/// Optional features of the groups and members. The default is one G-IKEv2 group with pre-shared
/// keys, unicast rekeys and 30-second keys.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Scenario {
    /// Whether every second member registers over GDOI.
    pub(super) gdoi: bool,
    /// Whether all but two members reach the key servers through a NAT.
    pub(super) nat: bool,
    pub(super) multicast: bool,
    pub(super) certificates: bool,
    pub(super) two_groups: bool,
    pub(super) rsa: bool,
    pub(super) ml_kem: bool,
    pub(super) raw_esp: bool,
    pub(super) ipv6: bool,
    pub(super) no_staged_keys: bool,
    /// Whether keys last an hour, so that scheduled rekeys cannot mask a failure to recover.
    pub(super) long_keys: bool,
}

impl Scenario {
    pub(super) fn random(rng: &mut Rng) -> Self {
        let mut chance = |per_mille| rng.chance_per_mille(per_mille);
        // GDOI, RSA and ML-KEM are rare, because their arithmetic costs more than the rest of a run.
        let gdoi = chance(40);
        let multicast = chance(150);
        Self {
            gdoi,
            multicast,
            nat: chance(200) && !multicast,
            certificates: chance(150),
            two_groups: chance(150),
            rsa: chance(20) || gdoi,
            ml_kem: chance(50),
            raw_esp: chance(200) || gdoi,
            ipv6: chance(200),
            no_staged_keys: chance(100) || gdoi,
            long_keys: chance(250) && !gdoi,
        }
    }

    pub(super) fn features(self) -> [(&'static str, bool); 11] {
        [
            ("runs with GDOI", self.gdoi),
            ("runs with NAT", self.nat),
            ("runs with multicast rekeys", self.multicast),
            ("runs with certificates", self.certificates),
            ("runs with two groups", self.two_groups),
            ("runs with RSA", self.rsa),
            ("runs with ML-KEM", self.ml_kem),
            ("runs with raw ESP", self.raw_esp),
            ("runs with IPv6", self.ipv6),
            ("runs without staged keys", self.no_staged_keys),
            ("runs with one-hour keys", self.long_keys),
        ]
    }

    pub(super) fn uses_gdoi(self, site: usize) -> bool {
        self.gdoi && site % 2 == 1
    }
}
