//! Reports how many members acknowledged a rekey, including the rekey after an eviction. Committing
//! a rekey to the Raft log does not prove that members received the keys.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use crds::admin::client::{Client, ClientError};
use crds::admin::request::RekeyAccepted;
use crds::admin::status::ServerStatus;
use crds::policy::RekeyTransport;
use operator_core::objects::list_utils::counted;
use testbed::error::LabError;

use super::exit_code_for_checks;

/// Interval between progress queries.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for rekey acknowledgements. The key server keeps retransmitting afterwards.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// The acknowledgement progress of one rekey.
pub(super) struct RekeyProgress {
    group: String,
    accepted: RekeyAccepted,
    /// Number of members that do not acknowledge rekeys. These are the third-party members, or all
    /// members if rekeys use multicast.
    non_acking: u32,
    confirmed: u32,
    deadline: Instant,
}

impl RekeyProgress {
    /// Starts tracking acknowledgements for a rekey. `accepted` is the key server's response to the
    /// rekey or eviction request.
    pub(super) async fn start_tracking(
        client: &Client,
        group: &str,
        accepted: &RekeyAccepted,
    ) -> Result<Self, ClientError> {
        let multicast = client.policy(group).await?.rekey.transport != RekeyTransport::Unicast;
        let members = client.members(group).await?;
        let non_acking = members.iter().filter(|member| multicast || !member.acknowledges);
        Ok(Self {
            group: group.to_owned(),
            accepted: accepted.clone(),
            non_acking: u32::try_from(non_acking.count()).unwrap_or(u32::MAX).min(accepted.members),
            confirmed: 0,
            deadline: runtime::clock::now() + ACK_TIMEOUT,
        })
    }

    /// Updates the progress from the status of a key server.
    pub(super) fn update_from_status(&mut self, server: &ServerStatus) {
        let mut groups = server.groups.iter();
        let group =
            groups.find(|it| it.name == self.group && it.generation >= self.accepted.generation);
        // Evicting a member takes two rekeys. Skip the first, which has the reason `Eviction`, and
        // track the second, which replaces the traffic keys.
        let rekey = group.and_then(|it| it.last_rekey.as_ref());
        let Some(rekey) = rekey.filter(|it| it.reason != "Eviction") else {
            return;
        };
        // Some members never send acknowledgements. Once a rekey is complete, the key server counts
        // them as acknowledged anyway. Subtract them to get the number of actual acknowledgements.
        let assumed = if rekey.complete { self.non_acking } else { 0 };
        let confirmed = rekey.acknowledged.unwrap_or(0).saturating_sub(assumed);
        self.confirmed = self.confirmed.max(confirmed).min(self.expected_acks());
    }

    /// Returns whether acknowledgements are outstanding and the timeout has not expired.
    pub(super) fn is_waiting_for_acks(&self) -> bool {
        self.confirmed < self.expected_acks() && runtime::clock::now() < self.deadline
    }

    fn expected_acks(&self) -> u32 {
        self.accepted.members - self.non_acking
    }

    /// Prints the result. Returns exit code 3 if acknowledgements were expected and none arrived.
    pub(super) fn print_result(&self) -> Result<ExitCode, LabError> {
        let group = &self.group;
        let members = self.accepted.members;
        let confirmed = self.confirmed;
        try_println!("{confirmed} of {members} members confirmed the new keys");
        if members == 0 {
            runtime::print_error!(
                "warning: no member of {group} was sent new keys; members that still run keep their keys until they register again"
            );
        }
        if self.non_acking > 0 {
            runtime::print_error!(
                "warning: {} cannot confirm, because rekeys use multicast or the members do not send acknowledgements",
                counted(self.non_acking, "member", "members")
            );
        }
        let missing = self.expected_acks() - confirmed;
        if missing > 0 {
            runtime::print_error!(
                "warning: {} did not confirm within {} s and may still accept the old keys; the member list of {group} \
                 names them, and the primary key server logs send errors",
                counted(missing, "member", "members"),
                ACK_TIMEOUT.as_secs()
            );
        }
        Ok(exit_code_for_checks(confirmed > 0 || missing == 0))
    }
}
