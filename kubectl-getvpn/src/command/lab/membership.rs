//! The `lab evict` and `lab admit` commands.

use std::process::ExitCode;
use std::time::Duration;

use crds::admin::request::{AdmitRequest, EvictRequest};
use operator_core::objects::list_utils::counted;

use testbed::admin::LabAdminClient;
use testbed::error::LabError;
use testbed::state::{Lab, Node, NodeRole};
use testbed::{control, node_control};

/// Maximum time to wait for a readmitted member to register.
const READMISSION_TIMEOUT: Duration = Duration::from_secs(60);

fn find_member<'a>(lab: &'a Lab, name: &str) -> Result<&'a Node, LabError> {
    let node = lab.node(name)?;
    if node.role == NodeRole::Member {
        return Ok(node);
    }
    Err(LabError::Usage(format!("{name} is a key server; only members can be evicted or admitted")))
}

pub(super) fn readmit_member(lab: &Lab, name: &str) -> Result<ExitCode, LabError> {
    let node = find_member(lab, name)?;
    let request = AdmitRequest { member: node.identity.clone() };
    let admin = LabAdminClient::new(&lab.name)?;
    for group in &node.groups {
        admin.call_primary_key_server(lab, group, async |client| {
            client.admit(group, &request).await
        })?;
    }
    if node.is_running() {
        // Trigger registration now instead of waiting for the member's next retry.
        control::send_request(node, "POST", "/v1/reregister")?;
        node_control::wait_ready(lab, name, READMISSION_TIMEOUT)?;
    }
    try_println!("{name} may register again in {}", node.groups.join(", "));
    Ok(ExitCode::SUCCESS)
}

pub(super) fn evict_member(lab: &Lab, name: &str) -> Result<ExitCode, LabError> {
    let node = find_member(lab, name)?;
    let request = EvictRequest { member: node.identity.clone() };
    let admin = LabAdminClient::new(&lab.name)?;
    let mut code = ExitCode::SUCCESS;
    for group in &node.groups {
        let accepted = admin.call_primary_key_server(lab, group, async |client| {
            client.evict(group, &request).await
        })?;
        try_println!(
            "{name} is evicted from {group}; {} new keys",
            counted(accepted.members, "member gets", "members get")
        );
        let confirmed = super::wait_for_rekey_acks(lab, group, accepted)?;
        if confirmed != ExitCode::SUCCESS {
            code = confirmed;
        }
    }
    Ok(code)
}
