use std::sync::LazyLock;

use proptest::option::weighted;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const DELAY: Duration = Duration::from_secs(2);
const END: u64 = 24;

fn at(second: u64) -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START + Duration::from_secs(second)
}

/// Generates a chain, newest key first. Its times are in no order.
fn chains() -> impl Strategy<Value = Vec<KeyTimes>> {
    let time = || (0..END).prop_map(at);
    let key = ([time(), time()], any::<bool>(), [(); 4].map(|()| weighted(0.2, time())));
    let key = key.prop_map(
        |([activates, expires], replaceable, [active_since, early_start, retired, deleted])| {
            KeyTimes {
                announced: Announced { activates, expires, replaceable },
                active_since,
                early_start,
                // A member retires a key that has started only when it registers, and not in advance.
                retired: retired.map(|_| at(0)),
                deleted,
            }
        },
    );
    proptest::collection::vec(key, 1..6)
}

fn deadlines(keys: &[KeyTimes]) -> Vec<Deadlines> {
    schedule(keys.iter(), Some(DELAY)).collect()
}

fn sending_at(keys: &[KeyTimes], second: u64) -> Vec<usize> {
    let all = deadlines(keys);
    (0..all.len()).filter(|it| all[*it].is_sending(at(second))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn one_key_sends_at_a_time_and_never_after_a_newer_one(keys in chains()) {
        let history: Vec<_> = (0..END).map(|it| sending_at(&keys, it)).collect();
        prop_assert!(history.iter().all(|it| it.len() <= 1));
        prop_assert!(history.concat().iter().rev().is_sorted());
    }

    #[test]
    fn no_key_outlives_its_expiry_or_deletion(keys in chains()) {
        for (key, it) in keys.iter().zip(deadlines(&keys)) {
            prop_assert!(it.stop_sending <= it.delete && it.delete <= key.announced.expires);
            prop_assert!(key.deleted.is_none_or(|at| it.delete <= at));
        }
    }

    #[test]
    fn valid_keys_leave_no_gap(mut keys in chains()) {
        keys.iter_mut().for_each(|it| (it.announced.expires, it.deleted) = (at(END), None));
        for second in 0..END {
            let has_started = keys.iter().any(|it| it.retired.is_none() && it.start() <= at(second));
            prop_assert_eq!(sending_at(&keys, second).len(), usize::from(has_started));
        }
    }

    #[test]
    fn a_member_that_switches_early_receives_from_those_that_do_not(mut early in chains()) {
        early.iter_mut().for_each(|it| (it.announced.expires, it.deleted) = (at(2 * END), None));
        let punctual: Vec<_> = early.iter().map(|it| KeyTimes { early_start: None, ..*it }).collect();
        for second in 0..END {
            for key in sending_at(&punctual, second) {
                prop_assert!(at(second) + DELAY < deadlines(&early)[key].delete);
            }
        }
    }
}
