//! The access list section of the status report. Each entry shows whether it comes from the
//! member's own configuration or from a group's key server.

pub use crds::member_report::AclEntryReport;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};

/// Converts the active access list to entries for the status report.
pub fn build_access_list_report(plan: &TrafficPlan) -> Vec<AclEntryReport> {
    let entry = |(index, entry): (usize, &KernelPolicyEntry)| AclEntryReport {
        number: index.saturating_add(1),
        origin: match entry.origin {
            RuleOrigin::Local => "local".to_owned(),
            RuleOrigin::Group(number) => format!("group {number}"),
        },
        action: action_label(entry.treatment).to_owned(),
        flow: entry.selector.to_string(),
    };
    plan.entries.iter().enumerate().map(entry).collect()
}

fn action_label(treatment: FlowAction) -> &'static str {
    match treatment {
        FlowAction::Plaintext => "clear",
        FlowAction::Protect { outbound, inbound } => match (outbound, inbound) {
            (true, true) => "encrypt",
            (true, false) => "encrypt, accept clear",
            (false, _) => "send clear, accept both",
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::report::Report;
    use crate::control::status_text::render;
    use gm_core::ip::Family;
    use gm_core::spd::{AddressRange, Selector};

    // GET VPN rows 101, 105
    #[test]
    fn shows_local_and_group_entries_with_origin() {
        let any = Family::V4.address_range();
        let ten = AddressRange::from_network("10.0.0.0/8".parse().expect("a network"));
        let entry = |origin, treatment, selector| KernelPolicyEntry { origin, treatment, selector };
        let mut ospf = Selector::from_address_ranges(any, any);
        ospf.protocol = Some(89);
        let both = FlowAction::Protect { outbound: true, inbound: true };
        let plan = TrafficPlan {
            entries: vec![
                entry(RuleOrigin::Local, FlowAction::Plaintext, ospf),
                entry(RuleOrigin::Group(7), both, Selector::from_address_ranges(ten, ten)),
                entry(RuleOrigin::Group(u32::MAX), both, Selector::from_address_ranges(any, any)),
            ],
            ..TrafficPlan::default()
        };
        let report = Report { access_list: build_access_list_report(&plan), ..Report::default() };
        let text = render(&report);
        let lines: Vec<Vec<&str>> = text
            .lines()
            .skip_while(|line| *line != "access list")
            .skip(1)
            .map(|line| line.split_whitespace().collect())
            .collect();
        assert_eq!(lines[0][..3], ["1", "local", "clear"], "{text}");
        assert!(lines[0].ends_with(&["OSPF"]), "{text}");
        assert_eq!(lines[1][..4], ["2", "group", "7", "encrypt"], "{text}");
        assert_eq!(lines[2][..4], ["3", "group", "4294967295", "encrypt"], "{text}");
        assert_eq!(report.access_list[1].flow, Selector::from_address_ranges(ten, ten).to_string());
        assert!(text.contains(&report.access_list[1].flow), "{text}");
    }
}
