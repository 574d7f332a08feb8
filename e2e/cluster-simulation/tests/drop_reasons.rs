//! Only this crate has both the member's reasons and the operator's explanations.

use std::collections::BTreeSet;

use gm_core::DropReason;
use gm_firewall::Reason;
use operator_core::traffic::drops::DROP_KINDS;

#[test]
fn diagnose_explains_every_reason() {
    let of_rules = Reason::ALL.iter().filter(|reason| !reason.is_consumed());
    let of_data_path = DropReason::ALL.iter().filter(|reason| !reason.is_routine());
    let labels = of_rules.map(|reason| reason.label());
    let labels = labels.chain(of_data_path.map(|reason| reason.label()));
    let explained = DROP_KINDS.iter().map(|kind| kind.label);
    assert_eq!(labels.collect::<BTreeSet<_>>(), explained.collect::<BTreeSet<_>>());
}
