//! Checks that key servers respond and have a quorum.

use crds::admin::status::ServerRole;
use serde::Deserialize;
use serde_json::Value;

use super::finding::{Finding, Recorder};

/// The checked fields of a row from [`crate::cluster::resources::key_server_rows`].
#[derive(Deserialize)]
#[serde(untagged)]
enum Row {
    Failed {
        group: String,
        /// The pod; `None` if the error applies to all key servers of the group.
        name: Option<String>,
        error: String,
        #[serde(default)]
        forbidden: bool,
    },
    Responded {
        name: String,
        role: ServerRole,
        reachable: Option<bool>,
    },
}

pub(super) fn check(row: &Value, findings: &mut Vec<Finding>) {
    match Row::deserialize(row) {
        // The user lacks a permission, which is not a problem of the group.
        Ok(Row::Failed {
            forbidden: true, ..
        }) => {}
        Ok(Row::Failed {
            group, name, error, ..
        }) => {
            let (kind, name) = name.map_or(("GetVpnGroup", group), |pod| ("Pod", pod));
            let remedy = "check the key servers' logs with `kubectl getvpn logs GROUP`";
            Recorder::new(kind, &name, findings).error("NoAnswer", &error, remedy);
        }
        Ok(Row::Responded {
            name,
            role,
            reachable,
        }) => {
            let mut recorder = Recorder::new("Pod", &name, findings);
            if role == ServerRole::NoQuorum {
                let message = "the key server cannot reach a quorum, so it creates no keys";
                recorder.error(
                    "NoQuorum",
                    message,
                    "see docs/how-to/runbooks/no-primary.md",
                );
            } else if reachable == Some(false) {
                let remedy = "check that TCP 9443 is allowed between key servers; see docs/how-to/runbooks/quorum-at-risk.md";
                recorder.warning(
                    "NotReached",
                    "the primary cannot reach this key server",
                    remedy,
                );
            }
        }
        Err(error) => {
            let name = row["name"].as_str().unwrap_or_default();
            Recorder::new("Pod", name, findings).parse_failure("the key server's status", &error);
        }
    }
}
