//! Implements `getvpn-load rekey`, which measures the time until all members have received and
//! acknowledged a unicast rekey.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use crds::admin::client::Client;
use crds::admin::request::RekeyRequest;

use super::GROUP_NAME;
use super::fleet::{Fleet, RekeyStats};
use super::process::ResourceUsage;
use super::registrations::{self, Report as RegistrationReport};
use super::servers::GroupOptions;
use super::stats::format_millis;

/// The interval between polls of the primary's acknowledgement count.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub struct Plan {
    pub registrations: registrations::Plan,
    /// The group's rekey delivery settings.
    pub settings: GroupOptions,
    /// The number of consecutive rekeys.
    pub rekeys: usize,
    /// The time between the starts of consecutive rekeys. A rekey never starts before the previous
    /// one has finished.
    pub interval: Duration,
}

#[derive(Debug, Clone)]
pub struct RekeyResult {
    /// The number of members that the rekey was sent to.
    pub recipients: usize,
    /// Delivery statistics as observed by the members.
    pub members: RekeyStats,
    /// The number of duplicate rekeys that members received.
    pub duplicates: u64,
    /// Samples of the primary's acknowledgement count, each with the time since the rekey request.
    pub ack_samples: Vec<(Duration, usize)>,
    /// The combined CPU time of the key servers during the rekey.
    pub cpu_time: Duration,
    /// The combined resident memory of the key servers after the rekey, in bytes.
    pub rss_bytes: u64,
}

#[derive(Debug, Clone)]
pub struct Report {
    pub registrations: RegistrationReport,
    pub rekeys: Vec<RekeyResult>,
}

/// Starts key servers, registers the members, runs the rekeys and then stops everything.
///
/// Fails if the key servers do not become ready or reject a rekey. Member failures are listed in
/// the report.
pub async fn run(plan: &Plan, mut on_rekey: impl FnMut(usize, &RekeyResult)) -> Result<Report> {
    let (servers, mut fleet, mut registrations) =
        registrations::register(&plan.registrations, plan.settings).await?;
    let pids = servers.pids();
    let client = servers.primary().await;
    let mut rekeys = Vec::with_capacity(plan.rekeys);
    for number in 0..plan.rekeys {
        let started = runtime::clock::now();
        let delivered = measure_rekey(plan, &client, &mut fleet, &pids).await?;
        on_rekey(number, &delivered);
        rekeys.push(delivered);
        if number + 1 < plan.rekeys {
            tokio::time::sleep_until((started + plan.interval).into()).await;
        }
    }
    fleet.abort().await;
    registrations.warnings = servers.logged_warnings();
    Ok(Report { registrations, rekeys })
}

async fn measure_rekey(
    plan: &Plan,
    client: &Client,
    fleet: &mut Fleet,
    pids: &[u32],
) -> Result<RekeyResult> {
    let timeout = plan.registrations.timeout;
    let before = ResourceUsage::from_pids(pids)?;
    let duplicates = fleet.duplicate_rekeys();
    let started = runtime::clock::now();
    let request = RekeyRequest {
        replace: true,
        // Keep the KEK, because replacing it can take several messages and this test times a single
        // message.
        key_encryption_key: false,
    };
    let accepted = client
        .rekey(GROUP_NAME, &request)
        .await
        .context("the key server rejected the rekey request")?;
    let recipients = usize::try_from(accepted.members)?;
    let (members, ack_samples) = tokio::join!(
        fleet.wait_for_rekey(started, recipients, timeout),
        poll_ack_counts(client, started, timeout)
    );
    let after = ResourceUsage::from_pids(pids)?;
    Ok(RekeyResult {
        recipients,
        members,
        duplicates: fleet.duplicate_rekeys().saturating_sub(duplicates),
        ack_samples,
        cpu_time: after.cpu_time.saturating_sub(before.cpu_time),
        rss_bytes: after.rss_bytes,
    })
}

/// Polls the primary's acknowledgement count until delivery is complete or `timeout` has elapsed.
async fn poll_ack_counts(
    client: &Client,
    started: Instant,
    timeout: Duration,
) -> Vec<(Duration, usize)> {
    let mut samples = Vec::new();
    loop {
        let status = client.group(GROUP_NAME).await.ok();
        let elapsed = runtime::clock::now().saturating_duration_since(started);
        if let Some(last) = status.and_then(|status| status.last_rekey) {
            let acknowledged = last.acknowledged.unwrap_or_default();
            samples.push((elapsed, usize::try_from(acknowledged).unwrap_or(usize::MAX)));
            if last.complete {
                return samples;
            }
        }
        if elapsed >= timeout {
            return samples;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Report {
    /// Returns whether every member registered, acknowledged every rekey and holds the same keys.
    pub fn is_success(&self) -> bool {
        self.registrations.is_success() && self.rekeys.iter().all(RekeyResult::is_success)
    }
}

impl RekeyResult {
    fn is_success(&self) -> bool {
        self.lost() == 0
            && self.members.latencies.len() == self.recipients
            && self.members.rejections.total() == 0
            && self.members.key_sets == 1
    }

    /// Returns the time of the first poll at which the primary had `chance_per_mille` thousandths
    /// of all acknowledgements.
    pub fn ack_percentile(&self, per_mille: usize) -> Option<Duration> {
        let required = self.recipients.saturating_mul(per_mille).div_ceil(1000);
        let mut samples = self.ack_samples.iter();
        samples.find(|(_, acknowledged)| *acknowledged >= required).map(|(at, _)| *at)
    }

    /// Returns the number of members from which the primary received no acknowledgement.
    pub fn lost(&self) -> usize {
        let acknowledged = self.ack_samples.last().map_or(0, |(_, count)| *count);
        self.recipients.saturating_sub(acknowledged)
    }

    fn member_percentile(&self, per_mille: usize) -> Option<Duration> {
        self.members.latencies.percentile_of_total(per_mille, self.recipients)
    }
}

impl fmt::Display for RekeyResult {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} members; acknowledged by members: 50 % {}, 99 % {}, 99.9 % {}; counted by the \
             primary: 50 % {}, 99 % {}, 99.9 % {}; lost {}, duplicates {}, rejected: {}; key sets \
             {}; CPU {:.2} s; resident {} MiB",
            self.recipients,
            format_millis(self.member_percentile(500)),
            format_millis(self.member_percentile(990)),
            format_millis(self.member_percentile(999)),
            format_millis(self.ack_percentile(500)),
            format_millis(self.ack_percentile(990)),
            format_millis(self.ack_percentile(999)),
            self.lost(),
            self.duplicates,
            self.members.rejections,
            self.members.key_sets,
            self.cpu_time.as_secs_f64(),
            self.rss_bytes >> 20,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rekey_result(recipients: usize, ack_samples: &[(u64, usize)]) -> RekeyResult {
        let at =
            |(milliseconds, count): &(u64, usize)| (Duration::from_millis(*milliseconds), *count);
        RekeyResult {
            recipients,
            members: RekeyStats::default(),
            duplicates: 0,
            ack_samples: ack_samples.iter().map(at).collect(),
            cpu_time: Duration::ZERO,
            rss_bytes: 0,
        }
    }

    #[test]
    fn ack_percentile_uses_first_sample_that_reaches_it() {
        let result = rekey_result(1000, &[(50, 400), (100, 600), (150, 998), (200, 999)]);
        assert_eq!(result.ack_percentile(500), Some(Duration::from_millis(100)));
        assert_eq!(result.ack_percentile(990), Some(Duration::from_millis(150)));
        assert_eq!(result.ack_percentile(999), Some(Duration::from_millis(200)));
        assert_eq!(result.ack_percentile(1000), None);
        assert_eq!(result.lost(), 1);
    }

    #[test]
    fn all_members_count_as_lost_without_samples() {
        let result = rekey_result(8, &[]);
        assert_eq!(result.ack_percentile(500), None);
        assert_eq!(result.lost(), 8);
    }
}
