//! What key servers answer, or that they do not.

use serde_json::Value;

use super::{Finding, about, text};

/// Findings about a row of a key server.
pub(super) fn diagnose(row: &Value, findings: &mut Vec<Finding>) {
    if row["forbidden"] == true {
        // That says something of who asks, and nothing of the group.
        return;
    }
    let error = text(&row["error"]);
    let object = if row["name"].is_null() && !error.is_empty() {
        format!("GetVpnGroup/{}", text(&row["group"]))
    } else {
        format!("Pod/{}", text(&row["name"]))
    };
    let mut found = about(object, findings);
    if !error.is_empty() {
        let remedy = "`kubectl getvpn logs GROUP` shows what its key servers say";
        found.error("NoAnswer", error, remedy);
    } else if row["role"] == "NoQuorum" {
        let message = "it reaches no majority of the key servers, and mints nothing";
        let remedy = "see docs/how-to/runbooks/no-primary.md";
        found.error("NoQuorum", message, remedy);
    } else if row["reachable"] == false {
        let remedy =
            "is TCP 9443 allowed between key servers? See docs/how-to/runbooks/quorum-at-risk.md";
        found.warning("NotReached", "the primary does not reach it", remedy);
    }
}
