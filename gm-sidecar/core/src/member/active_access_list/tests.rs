//! Rule-level tests of access list transitions.

use super::*;
use crate::spd::AddressRange;

const DELAY: Duration = Duration::from_secs(5);

fn selector(network: &str) -> Selector {
    let range = AddressRange::from_network(network.parse().expect("network"));
    Selector::from_address_ranges(range, range)
}

fn permit(network: &str, association: u16) -> Rule {
    Rule { selector: selector(network), action: Action::Protect { association } }
}

fn deny(network: &str) -> Rule {
    Rule { selector: selector(network), action: Action::Clear }
}

/// Returns each plan entry as (source network, encrypts outbound, rejects inbound plaintext).
fn plan(list: &ActiveAccessList) -> Vec<(String, bool, bool)> {
    list.kernel_policy_entries(7, true, true)
        .map(|entry| {
            let (outbound, inbound) = match entry.treatment {
                FlowAction::Plaintext => (false, false),
                FlowAction::Protect { outbound, inbound } => (outbound, inbound),
            };
            (entry.selector.source.display_string(), outbound, inbound)
        })
        .collect()
}

fn line(network: &str, outbound: bool, inbound: bool) -> (String, bool, bool) {
    (network.to_owned(), outbound, inbound)
}

/// Returns a list that switches from `before` to `next` after `DELAY`. All SAs have active keys.
fn list_in_transition(before: &[Rule], next: &[Rule], now: Instant) -> ActiveAccessList {
    let mut list = ActiveAccessList::default();
    list.update(before, now, |_, _| Some(now));
    list.schedule_switchover(now + DELAY, &[]);
    list.update(next, now, |_, _| Some(now));
    list
}

#[test]
fn newly_protected_flow_is_accepted_both_ways_around_switchover() {
    let now = Instant::now();
    let before = [permit("10.1.0.0/16", 1)];
    let next = [permit("10.1.0.0/16", 1), permit("10.2.0.0/16", 2)];
    let mut list = list_in_transition(&before, &next, now);
    let kept = line("10.1.0.0/16", true, true);
    assert_eq!(list.rules(), before);
    assert_eq!(list.transition_rules.as_deref(), Some(&next[..]));
    assert_eq!(plan(&list), std::slice::from_ref(&kept));
    assert_eq!(list.inbound_only, [selector("10.2.0.0/16")]);

    let change = list.due.expect("a pending switchover");
    assert_eq!(change, now + DELAY);
    list.update(&next, change, |_, _| Some(now));
    assert_eq!(list.rules(), next);
    assert_eq!(list.transition_rules.as_deref(), Some(&before[..]));
    assert_eq!(plan(&list), [kept.clone(), line("10.2.0.0/16", true, false)]);

    let end = list.due.expect("a transition end time");
    list.update(&next, end, |_, _| Some(now));
    assert_eq!(plan(&list), [kept, line("10.2.0.0/16", true, true)]);
    assert_eq!((list.due, list.transition_rules.as_ref()), (None, None));
}

#[test]
fn newly_denied_flow_stays_encrypted_until_switchover() {
    let now = Instant::now();
    let before = [permit("10.0.0.0/8", 1)];
    let next = [deny("10.5.0.0/16"), permit("10.0.0.0/8", 1)];
    let mut list = list_in_transition(&before, &next, now);
    let around = line("10.0.0.0/8", true, true);
    assert_eq!(plan(&list), [line("10.5.0.0/16", true, false), around.clone()]);
    list.update(&next, now + DELAY, |_, _| Some(now));
    assert_eq!(list.rules(), next);
    assert_eq!(plan(&list), [line("10.5.0.0/16", false, false), around]);
}

#[test]
fn protected_return_traffic_rejects_plaintext_during_transition() {
    let now = Instant::now();
    let range = |network: &str| AddressRange::from_network(network.parse().expect("network"));
    let flow = Selector::from_address_ranges(range("10.1.0.0/16"), range("10.2.0.0/16"));
    let rules = [flow.clone(), flow.reversed()]
        .map(|selector| Rule { selector, action: Action::Protect { association: 1 } });
    for (before, next) in [(1, 2), (2, 1)] {
        let next = &rules[..next];
        let mut list = list_in_transition(&rules[..before], next, now);
        for at in [now, now + DELAY] {
            list.update(next, at, |_, _| Some(now));
            let plan = plan(&list);
            let strict = plan.iter().all(|(_, outbound, inbound)| *outbound && *inbound);
            assert!(strict, "{plan:?}");
        }
        assert_eq!(list.rules(), next);
    }
}

#[test]
fn time_correction_shifts_only_pending_switchover() {
    let now = Instant::now();
    let next = [deny("10.5.0.0/16"), permit("10.0.0.0/8", 1)];
    let mut list = list_in_transition(&[permit("10.0.0.0/8", 1)], &next, now);
    list.apply_clock_correction(ClockCorrection::Later(DELAY), now);
    list.update(&next, now, |_, _| Some(now));
    assert_eq!(list.due, Some(now + DELAY * 2));
    let change = now + DELAY * 2;
    list.apply_clock_correction(ClockCorrection::Later(DELAY), change);
    list.update(&next, change, |_, _| Some(now));
    assert_eq!(list.due, Some(change + SWITCHOVER_GRACE_PERIOD));
}

#[test]
fn switchover_waits_for_keys_up_to_limit() {
    let now = Instant::now();
    let next = [permit("10.1.0.0/16", 2)];
    for (first_use, change) in [
        (now + DELAY * 2, now + DELAY * 2),
        (now + DELAY + MAX_KEY_ACTIVATION_WAIT * 2, now + DELAY),
    ] {
        let mut list = list_in_transition(&[permit("10.1.0.0/16", 1)], &next, now);
        list.update(&next, now, |_, _| Some(first_use));
        assert_eq!(list.due, Some(change));
    }
}

#[test]
fn old_list_uses_renumbered_sas() {
    let now = Instant::now();
    let mut list = ActiveAccessList::default();
    list.update(&[permit("10.1.0.0/16", 1)], now, |_, _| Some(now));
    list.schedule_switchover(now + DELAY, &[(1, 4)]);
    list.update(&[permit("10.0.0.0/8", 4)], now, |_, _| Some(now));
    assert_eq!(list.rules(), [permit("10.1.0.0/16", 4)]);
}

#[test]
fn oversized_transition_takes_effect_immediately() {
    let now = Instant::now();
    let everything = |association| permit("10.0.0.0/8", association);
    let before: Vec<Rule> = (0..40).map(everything).collect();
    let denies = (0..40).map(|part| deny(&format!("10.{part}.0.0/16")));
    let next: Vec<Rule> = denies.chain([everything(0)]).collect();
    let list = list_in_transition(&before, &next, now);
    assert_eq!(list.rules().len(), next.len());
    assert_eq!((list.due, list.transition_rules.as_ref()), (None, None));
    assert_eq!(plan(&list).len(), next.len());
}
