//! Checks that key servers respond and have a quorum.

use crds::admin::status::ServerRole;
use crds::v1alpha1::Problem;
use operator_core::health::Recorder;
use serde::Deserialize;
use serde_json::Value;

use super::resource::build_parse_failure;

/// The key server status fields that the diagnosis needs. Parsed from the output of
/// [`crate::cluster::resources::fetch_key_server_rows`].
#[derive(Deserialize)]
#[serde(untagged)]
enum KeyServerQueryResult {
    Failed {
        group: String,
        /// Name of the key server pod; `None` if the failure affects all of the group's key
        /// servers.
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

pub(super) fn check(row: &Value, findings: &mut Vec<Problem>) {
    match KeyServerQueryResult::deserialize(row) {
        // Ignore permission errors, because they say nothing about the group's health.
        Ok(KeyServerQueryResult::Failed { forbidden: true, .. }) => {}
        Ok(KeyServerQueryResult::Failed { group, name, error, .. }) => {
            let (kind, name, remedy) = match name {
                Some(pod) => {
                    ("Pod", pod, "check the key servers' logs with `kubectl getvpn logs GROUP`")
                }
                // No key server was contacted, usually because none has started.
                None => (
                    "GetVpnGroup",
                    group,
                    "`kubectl describe pods -A -l getvpn.dev/role=key-server` shows why a key server does not start",
                ),
            };
            Recorder::new(kind, &name, findings).add_error("NoAnswer", &error, remedy);
        }
        Ok(KeyServerQueryResult::Responded { name, role, reachable }) => {
            let mut recorder = Recorder::new("Pod", &name, findings);
            if role == ServerRole::NoQuorum {
                let message = "the key server cannot reach a quorum, so it creates no keys";
                recorder.add_error(
                    "NoQuorum",
                    message,
                    "see docs/how-to/runbooks/index.md#no-primary-key-server",
                );
            } else if reachable == Some(false) {
                let remedy = "check that TCP 9443 is allowed between key servers; see docs/how-to/runbooks/index.md#quorum-at-risk";
                recorder.add_warning(
                    "NotReached",
                    "the primary cannot reach this key server",
                    remedy,
                );
            }
        }
        Err(error) => {
            let name = row["name"].as_str().unwrap_or_default();
            findings.push(build_parse_failure("Pod", name, "the key server's status", &error));
        }
    }
}
