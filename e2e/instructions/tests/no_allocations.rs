//! Checks that the packet path does not allocate once a flow is cached, and bounds its memory.

use allocation_counter::measure;
use gm_core::esp::KeyMaterial;
use gm_core::esp::aead::ICV_LEN;
use gm_core::esp::{AeadProvider, AuthenticationFailed, CipherFactory, KeyFingerprint, PacketAead};
use instructions::packet_path::{
    ALL_FEATURES, Features, NoCipher, exchange_workload, seal_and_open_workload, seal_workload,
};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

/// AES-256-GCM from `ring`, the cipher that members use.
struct RingProvider;

struct RingKey(LessSafeKey);

impl AeadProvider for RingProvider {
    fn new_cipher(&self, key: &KeyMaterial) -> Box<dyn PacketAead> {
        let key = UnboundKey::new(&AES_256_GCM, key.key()).expect("32 bytes");
        Box::new(RingKey(LessSafeKey::new(key)))
    }

    fn pair_cipher_factory(&self) -> CipherFactory {
        |key| Self.new_cipher(key)
    }

    fn fingerprint(&self, key: &KeyMaterial) -> KeyFingerprint {
        NoCipher.fingerprint(key)
    }
}

impl PacketAead for RingKey {
    fn seal(&self, nonce: &[u8; 12], associated: &[u8; 8], text: &mut [u8]) -> [u8; ICV_LEN] {
        let tag = self
            .0
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(*associated),
                text,
            )
            .expect("payload is within the AES-GCM length limit");
        let mut icv = [0; ICV_LEN];
        icv.copy_from_slice(tag.as_ref());
        icv
    }

    fn open(
        &self,
        nonce: &[u8; 12],
        associated: &[u8; 8],
        text_and_icv: &mut [u8],
    ) -> Result<(), AuthenticationFailed> {
        self.0
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(*associated),
                text_and_icv,
            )
            .map(drop)
            .map_err(|_| AuthenticationFailed)
    }
}

/// Counts the allocations in 100 calls of `work`, after 10 warm-up calls.
fn measure_allocations(mut work: impl FnMut()) -> u64 {
    (0..10).for_each(|_| work());
    measure(|| (0..100).for_each(|_| work())).count_total
}

#[test]
fn allocator_counts_allocations() {
    assert!(measure_allocations(|| drop(std::hint::black_box(vec![0_u8; 100]))) >= 100);
}

#[test]
fn sealing_allocates_nothing() {
    for gso in [false, true] {
        assert_eq!(
            measure_allocations(seal_workload(ALL_FEATURES, gso, &RingProvider)),
            0,
            "GSO: {gso}"
        );
    }
}

#[test]
fn seal_and_open_allocates_nothing() {
    for gso in [false, true] {
        assert_eq!(
            measure_allocations(seal_and_open_workload(ALL_FEATURES, gso, &RingProvider)),
            0,
            "GSO: {gso}"
        );
    }
}

#[test]
fn pair_keys_for_5000_peers_fit_their_memory_budget() {
    let [group, pairs] = [0, 5000].map(|peers| {
        let features = Features { peers, ..ALL_FEATURES };
        let mut workload = None;
        let idle = measure(|| workload = Some(exchange_workload(features, false, &RingProvider)));
        let mut exchange = workload.expect("a workload");
        let active = measure(|| (2..5000).for_each(|peer| exchange(Some(peer))));
        (idle.bytes_current, idle.bytes_current + active.bytes_current)
    });
    let idle = pairs.0 - group.0;
    let active = pairs.1 - group.1;
    println!("pair keys add {idle} bytes when idle, and {active} when all peers are active");
    assert!(idle < 1_000_000 && (2 * idle..16_000_000).contains(&active));
}
