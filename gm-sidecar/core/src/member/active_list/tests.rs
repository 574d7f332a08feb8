//! Rule-level tests of access list transitions.

use super::*;
use crate::spd::AddressRange;

const DELAY: Duration = Duration::from_secs(5);

fn selector(network: &str) -> Selector {
    let range = AddressRange::network(network.parse().expect("network"));
    Selector::between(range, range)
}

fn permit(network: &str, association: u16) -> Rule {
    Rule {
        selector: selector(network),
        action: Action::Protect { association },
    }
}

fn deny(network: &str) -> Rule {
    Rule {
        selector: selector(network),
        action: Action::Clear,
    }
}

/// Returns each plan entry as (source network, encrypts outbound, rejects inbound plaintext).
fn plan(list: &ListInForce) -> Vec<(String, bool, bool)> {
    list.plan(7, true, true)
        .map(|entry| {
            let (outbound, inbound) = match entry.treatment {
                Treatment::Clear => (false, false),
                Treatment::Protect { outbound, inbound } => (outbound, inbound),
            };
            (entry.selector.source.text(), outbound, inbound)
        })
        .collect()
}

fn line(network: &str, outbound: bool, inbound: bool) -> (String, bool, bool) {
    (network.to_owned(), outbound, inbound)
}

/// Returns a list that switches from `before` to `next` after `DELAY`. All SAs have active keys.
fn changing(before: &[Rule], next: &[Rule], now: Instant) -> ListInForce {
    let mut list = ListInForce::default();
    list.settle(before, now, |_, _| Some(now));
    list.take_over(now + DELAY, &[]);
    list.settle(next, now, |_, _| Some(now));
    list
}

#[test]
fn a_flow_out_of_clear_traffic_is_encrypted_from_the_change_on_and_accepted_both_ways_around_it() {
    let now = Instant::now();
    let before = [permit("10.1.0.0/16", 1)];
    let next = [permit("10.1.0.0/16", 1), permit("10.2.0.0/16", 2)];
    let mut list = changing(&before, &next, now);
    let kept = line("10.1.0.0/16", true, true);
    assert_eq!(list.rules(), before);
    assert_eq!(list.other.as_deref(), Some(&next[..]));
    assert_eq!(plan(&list), std::slice::from_ref(&kept));
    assert_eq!(list.unnamed, [selector("10.2.0.0/16")]);

    let change = list.due.expect("a pending switchover");
    assert_eq!(change, now + DELAY);
    list.settle(&next, change, |_, _| Some(now));
    assert_eq!(list.rules(), next);
    assert_eq!(list.other.as_deref(), Some(&before[..]));
    assert_eq!(
        plan(&list),
        [kept.clone(), line("10.2.0.0/16", true, false)]
    );

    let end = list.due.expect("a transition end time");
    list.settle(&next, end, |_, _| Some(now));
    assert_eq!(plan(&list), [kept, line("10.2.0.0/16", true, true)]);
    assert_eq!((list.due, list.other.as_ref()), (None, None));
}

#[test]
fn a_flow_that_a_deny_takes_out_stays_encrypted_until_the_change_and_nothing_else_is_accepted_in_clear()
 {
    let now = Instant::now();
    let before = [permit("10.0.0.0/8", 1)];
    let next = [deny("10.5.0.0/16"), permit("10.0.0.0/8", 1)];
    let mut list = changing(&before, &next, now);
    let around = line("10.0.0.0/8", true, true);
    assert_eq!(
        plan(&list),
        [line("10.5.0.0/16", true, false), around.clone()]
    );
    list.settle(&next, now + DELAY, |_, _| Some(now));
    assert_eq!(list.rules(), next);
    assert_eq!(plan(&list), [line("10.5.0.0/16", false, false), around]);
}

#[test]
fn answers_that_neither_list_lets_pass_in_clear_are_not_accepted_in_clear_in_between() {
    let now = Instant::now();
    let range = |network: &str| AddressRange::network(network.parse().expect("network"));
    let flow = Selector::between(range("10.1.0.0/16"), range("10.2.0.0/16"));
    let rules = [flow.clone(), flow.mirrored()].map(|selector| Rule {
        selector,
        action: Action::Protect { association: 1 },
    });
    for (before, next) in [(1, 2), (2, 1)] {
        let next = &rules[..next];
        let mut list = changing(&rules[..before], next, now);
        for at in [now, now + DELAY] {
            list.settle(next, at, |_, _| Some(now));
            let plan = plan(&list);
            let strict = plan
                .iter()
                .all(|(_, outbound, inbound)| *outbound && *inbound);
            assert!(strict, "{plan:?}");
        }
        assert_eq!(list.rules(), next);
    }
}

#[test]
fn a_change_that_was_counted_from_a_wrong_time_is_moved_unless_it_has_begun() {
    let now = Instant::now();
    let next = [deny("10.5.0.0/16"), permit("10.0.0.0/8", 1)];
    let mut list = changing(&[permit("10.0.0.0/8", 1)], &next, now);
    list.correct(Correction::Later(DELAY), now);
    list.settle(&next, now, |_, _| Some(now));
    assert_eq!(list.due, Some(now + DELAY * 2));
    let change = now + DELAY * 2;
    list.correct(Correction::Later(DELAY), change);
    list.settle(&next, change, |_, _| Some(now));
    assert_eq!(list.due, Some(change + STRAGGLERS));
}

#[test]
fn a_list_waits_for_the_keys_of_its_associations_but_not_for_ever() {
    let now = Instant::now();
    let next = [permit("10.1.0.0/16", 2)];
    for (first_use, change) in [
        (now + DELAY * 2, now + DELAY * 2),
        (now + DELAY + LONGEST_WAIT * 2, now + DELAY),
    ] {
        let mut list = changing(&[permit("10.1.0.0/16", 1)], &next, now);
        list.settle(&next, now, |_, _| Some(first_use));
        assert_eq!(list.due, Some(change));
    }
}

#[test]
fn the_list_before_uses_the_new_numbers_of_replaced_associations() {
    let now = Instant::now();
    let mut list = ListInForce::default();
    list.settle(&[permit("10.1.0.0/16", 1)], now, |_, _| Some(now));
    list.take_over(now + DELAY, &[(1, 4)]);
    list.settle(&[permit("10.0.0.0/8", 4)], now, |_, _| Some(now));
    assert_eq!(list.rules(), [permit("10.1.0.0/16", 4)]);
}

#[test]
fn a_change_with_too_many_parts_takes_effect_at_once() {
    let now = Instant::now();
    let everything = |association| permit("10.0.0.0/8", association);
    let before: Vec<Rule> = (0..40).map(everything).collect();
    let denies = (0..40).map(|part| deny(&format!("10.{part}.0.0/16")));
    let next: Vec<Rule> = denies.chain([everything(0)]).collect();
    let list = changing(&before, &next, now);
    assert_eq!(list.rules().len(), next.len());
    assert_eq!((list.due, list.other.as_ref()), (None, None));
    assert_eq!(plan(&list).len(), next.len());
}
