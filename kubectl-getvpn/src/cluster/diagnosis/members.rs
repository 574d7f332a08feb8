//! What members tell of themselves: their guard, their keys, and the packets they dropped.

use serde_json::Value;

use super::{Finding, about, items, text};

/// Drops of the packet path that point at something to repair, and what that is.
const TELLING_DROPS: &[(&str, &str)] = &[
    (
        "outside_time_window",
        "the sender's time and this member's differ, or the network delays packets: see docs/how-to/runbooks/pseudotime-drift.md",
    ),
    (
        "replayed",
        "packets arrive twice: see docs/how-to/runbooks/replay-drops-high.md",
    ),
    (
        "authentication_failed",
        "a sender uses another key with a known SPI: compare `kubectl getvpn sa` with the sender's keys",
    ),
    (
        "address_mismatch",
        "addresses of encrypted packets are translated on the way, often where they leave the pod network: exempt the other members from that, see docs/how-to/gateway.md",
    ),
    (
        "volume_exhausted",
        "the member sealed all that one key may seal before the next one came: raise `traffic.lifetimeKilobytes`",
    ),
    (
        "counter_exhausted",
        "the member sent more packets than one key allows: shorten `traffic.lifetimeSeconds` or set `traffic.lifetimeKilobytes`",
    ),
];

/// For how many seconds a source of unencrypted packets is worth a look: later it has ended, or speaks encrypted.
const RECENT_SECONDS: u64 = 600;

/// Findings about the member in `pod`.
pub(super) fn diagnose(pod: &str, state: &Value, findings: &mut Vec<Finding>) {
    let mut found = about(format!("Pod/{pod}"), findings);
    let guard = &state["guard"];
    if guard["installed"] == false {
        let message = "its firewall rules are not in the kernel";
        let remedy = "restart the pod; keep the log of its sidecar";
        found.error("NoGuard", message, remedy);
    }
    for group in items(&state["groups"]).filter(|it| it["registered"] == false) {
        let last = match text(&group["lastError"]) {
            "" => "no attempt has ended yet",
            last => last,
        };
        let message = format!(
            "it has no keys of group number {}: {last}",
            group["groupID"]
        );
        let remedy = "see docs/how-to/runbooks/members-unregistered.md";
        found.error("NotRegistered", &message, remedy);
    }
    for (reason, remedy) in TELLING_DROPS {
        if let Some(count @ 1..) = state["drops"][*reason].as_u64() {
            let message = format!("{count} packets were dropped for `{reason}` since it started");
            found.warning(reason, &message, remedy);
        }
    }
    if let Some(count @ 1..) = guard["unmatched"]["unmatched_outbound"].as_u64() {
        let examples = items(&guard["unmatchedExamples"]).take(3).map(text);
        let message = format!(
            "{count} packets for addresses that a permit covers came from addresses that none covers, and were not encrypted: {}",
            Vec::from_iter(examples).join(", ")
        );
        let remedy = "if addresses are translated before the member, permit the translated ones; if these may be clear, deny them";
        found.warning("UnmatchedSource", &message, remedy);
    }
    for (rule, count) in guard["drops"].as_object().into_iter().flatten() {
        if rule.starts_with("clear_")
            && let Some(count @ 1..) = count.as_u64()
            && let Some(from) = senders(state, rule)
        {
            let message = format!(
                "{count} unencrypted packets of protected flows were dropped by its kernel{from}"
            );
            found.warning(rule, &message, "see docs/how-to/runbooks/clear-traffic.md");
        }
    }
}

/// Who sent unencrypted lately; `None` when that is over. Nothing is known of what the pod itself wanted to send, and of
/// what sidecars drop that do not name the senders.
fn senders(state: &Value, rule: &str) -> Option<String> {
    let groups = || items(&state["groups"]);
    if rule != "clear_inbound" || !groups().any(|group| group["lastOffenders"].is_array()) {
        return Some(String::new());
    }
    let recent: Vec<String> = groups()
        .flat_map(|group| items(&group["lastOffenders"]))
        .filter(|offender| offender["reason"] == "clear")
        .filter_map(|offender| {
            let ago = offender["lastSeenSeconds"].as_u64()?;
            let address = text(&offender["source"]);
            let source = match offender["sourceName"].as_str() {
                Some(name) => format!("{name} ({address})"),
                None => address.to_owned(),
            };
            (ago <= RECENT_SECONDS).then(|| format!("{source} {ago} s ago"))
        })
        .collect();
    (!recent.is_empty()).then(|| format!(", the last ones from {}", recent.join(", ")))
}
