//! Fallback firewall rules for an invalid configuration file. They ensure that a configuration
//! mistake cannot let traffic pass unencrypted.

use std::path::Path;

use gm_core::member::TrafficPlan;
use gm_firewall::Firewall;
use gm_firewall::layout::Mark;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crds::member_config::{
    FailureMode, FlowEntry, GroupConfig, IkeConfig, LocalBypass, check_interface, check_name,
    default_tun_device,
};

use super::{ExplicitNetwork, build_selectors};

/// Firewall rules for a member whose configuration is invalid.
#[derive(Debug)]
pub struct FallbackRules {
    /// Firewall settings recovered from the configuration file.
    pub firewall: Firewall,
    pub plan: TrafficPlan,
}

impl FallbackRules {
    /// Builds firewall rules from the valid fields of an invalid configuration file. Returns `None`
    /// if the file has no valid member name.
    pub fn read(path: &Path) -> Option<Self> {
        // Use the readable parts of the file even if its encoding is invalid.
        let bytes = runtime::text::read_bytes(path).ok()?;
        match runtime::text::decode(&bytes) {
            Ok(text) => Self::parse(&text),
            Err(_) => Self::parse(&runtime::text::decode_lenient(&bytes)),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let fields = parse_fields(text);
        let name: String = deserialize_field(&fields, "name")?;
        check_name("name", &name, 63).ok()?;
        let closed = deserialize_field(&fields, "failureMode") != Some(FailureMode::FailOpen);
        let parse_flows = |flows: &Value| -> Vec<FlowEntry> {
            let flows = flows.as_array().into_iter().flatten();
            let flows = flows.filter_map(|flow| serde_json::from_value(flow.clone()).ok());
            flows.filter(|flow: &FlowEntry| flow.check().is_ok()).collect()
        };
        let mut plaintext = Vec::new();
        if deserialize_field(&fields, "localBypass") != Some(LocalBypass::Exclude) {
            let groups: Vec<GroupConfig> = deserialize_field(&fields, "groups").unwrap_or_default();
            plaintext.extend(groups.into_iter().flat_map(|group| group.bypass));
        }
        let allowed = fields.get("allowClear").map(parse_flows).unwrap_or_default();
        plaintext.extend(allowed);
        if FlowEntry::check_total_size(&plaintext).is_err() {
            plaintext.clear();
        }
        let plaintext = build_selectors(&plaintext);
        let interfaces: Vec<String> = deserialize_field(&fields, "interfaces").unwrap_or_default();
        let device = deserialize_field(&fields, "tunDevice")
            .filter(|device: &String| check_interface("tunDevice", device).is_ok())
            .unwrap_or_else(default_tun_device);
        let network: Option<ExplicitNetwork> = deserialize_field(&fields, "network");
        // Zero is invalid, and would exempt every unmarked packet.
        let mark = Mark::own(network.and_then(|it| it.mark).filter(|it| *it != 0));
        let ike: IkeConfig = deserialize_field(&fields, "ike").unwrap_or_default();
        let firewall = Firewall::new(&name, &interfaces, &device, mark, ike.port);
        Some(Self { firewall, plan: TrafficPlan::for_unregistered_member(closed, plaintext) })
    }
}

/// Parses each top-level YAML field separately. A syntax error then affects only one field.
fn parse_fields(text: &str) -> Map<String, Value> {
    let mut parts: Vec<String> = Vec::new();
    for line in text.lines() {
        let starts_field = line.starts_with(|letter: char| letter.is_ascii_alphabetic());
        match parts.last_mut() {
            Some(part) if !starts_field => part.extend([line, "\n"]),
            _ => parts.push(format!("{line}\n")),
        }
    }
    let read = |part: &String| serde_saphyr::from_str::<Map<String, Value>>(part).ok();
    parts.iter().filter_map(read).flatten().collect()
}

fn deserialize_field<T: DeserializeOwned>(fields: &Map<String, Value>, name: &str) -> Option<T> {
    serde_json::from_value(fields.get(name)?.clone()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# A gateway.
name: edge
interfaces: [eth0, eth1]
allowClear:
- { name: ssh, protocol: TCP, sourcePorts: [\"22\"] }
- { name: odd, protocol: ICMP, sourcePorts: [22] }
network: { mark: 9 }
groups:
- groupID: 7
";

    #[test]
    fn syntax_error_affects_only_its_own_field() {
        for (right, wrong) in [
            ("", ""),
            ("- groupID: 7", "- groupID: [7"),
            ("- groupID: 7", "\t- groupID: 7"),
            ("# A gateway.", "nonsense"),
        ] {
            let fallback = FallbackRules::parse(&FILE.replace(right, wrong)).expect("a name");
            assert_eq!(fallback.firewall.member, "edge");
            assert_eq!(fallback.firewall.interfaces, ["eth0", "eth1"], "{wrong}");
            assert_eq!(fallback.firewall.mark, Mark::own(Some(9)), "{wrong}");
            assert!(fallback.plan.closed);
            let ports: Vec<_> = fallback
                .plan
                .allow_plaintext
                .iter()
                .map(|flow| flow.source_ports.clone())
                .collect();
            assert_eq!(ports, [22..=22, 22..=22], "{wrong}");
        }
        let without = FallbackRules::parse(&FILE.replace("[eth0, eth1]", "[eth0")).expect("a name");
        assert!(without.firewall.interfaces.is_empty());
    }

    #[test]
    fn fails_closed_by_default_and_requires_a_valid_name() {
        let closed = |mode: &str| {
            let text = format!("{FILE}failureMode: {mode}\n");
            FallbackRules::parse(&text).expect("a name").plan.closed
        };
        assert!(!closed("FailOpen"));
        assert!(closed("failopen") && closed("FailClosed"));
        for name in ["", "name: a b", "nam: edge", "name: '}; delete'"] {
            assert!(FallbackRules::parse(&FILE.replace("name: edge", name)).is_none(), "{name}");
        }
    }
}
