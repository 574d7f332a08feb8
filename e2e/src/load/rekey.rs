//! Implements `getvpn-load rekey`, which measures the time until all members have received and
//! acknowledged a unicast rekey.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use crds::admin::client::Client;
use crds::admin::request::RekeyRequest;

use super::GROUP;
use super::fleet::{Fleet, Rekeyed};
use super::process::Usage;
use super::registrations::{self, Report as RegistrationReport};
use super::servers::Terms;
use super::stats::milliseconds;

/// The interval between polls of the primary's acknowledgement count.
const LOOK: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub struct Plan {
    pub registrations: registrations::Plan,
    /// The group's rekey delivery settings.
    pub terms: Terms,
    /// The number of consecutive rekeys.
    pub rekeys: usize,
    /// The time between the starts of consecutive rekeys. A rekey never starts before the previous
    /// one has finished.
    pub every: Duration,
}

#[derive(Debug, Clone)]
pub struct Delivered {
    /// The number of members that the rekey was sent to.
    pub addressed: usize,
    /// Delivery statistics as observed by the members.
    pub members: Rekeyed,
    /// The number of duplicate rekeys that members received.
    pub copies: u64,
    /// Samples of the primary's acknowledgement count, each with the time since the rekey request.
    pub counted: Vec<(Duration, usize)>,
    /// The combined CPU time of the key servers during the rekey.
    pub processor: Duration,
    /// The combined resident memory of the key servers after the rekey, in bytes.
    pub resident: u64,
}

#[derive(Debug, Clone)]
pub struct Report {
    pub registrations: RegistrationReport,
    pub rekeys: Vec<Delivered>,
}

/// Starts key servers, registers the members, runs the rekeys and then stops everything.
///
/// Fails if the key servers do not become ready or reject a rekey. Member failures are listed in
/// the report.
pub async fn run(plan: &Plan, mut each: impl FnMut(usize, &Delivered)) -> Result<Report> {
    let (servers, mut fleet, mut registrations) =
        registrations::register(&plan.registrations, plan.terms).await?;
    let ids = servers.ids();
    let client = servers.primary().await?;
    let mut rekeys = Vec::with_capacity(plan.rekeys);
    for number in 0..plan.rekeys {
        let began = runtime::clock::now();
        let delivered = one(plan, &client, &mut fleet, &ids).await?;
        each(number, &delivered);
        rekeys.push(delivered);
        if number + 1 < plan.rekeys {
            tokio::time::sleep_until((began + plan.every).into()).await;
        }
    }
    fleet.end().await;
    registrations.trouble = servers.trouble();
    Ok(Report {
        registrations,
        rekeys,
    })
}

async fn one(plan: &Plan, client: &Client, fleet: &mut Fleet, ids: &[u32]) -> Result<Delivered> {
    let limit = plan.registrations.limit;
    let before = Usage::of(ids)?;
    let copies = fleet.copies();
    let began = runtime::clock::now();
    let request = RekeyRequest {
        replace: true,
        // Keep the KEK, because replacing it can take several messages and this test times a single
        // message.
        key_encryption_key: false,
    };
    let accepted = client
        .rekey(GROUP, &request)
        .await
        .context("the key server rejected the rekey request")?;
    let addressed = usize::try_from(accepted.members)?;
    let (members, counted) = tokio::join!(
        fleet.rekeyed(began, addressed, limit),
        count(client, began, limit)
    );
    let after = Usage::of(ids)?;
    Ok(Delivered {
        addressed,
        members,
        copies: fleet.copies().saturating_sub(copies),
        counted,
        processor: after.processor.saturating_sub(before.processor),
        resident: after.resident,
    })
}

/// Polls the primary's acknowledgement count until delivery is complete or `timeout` has elapsed.
async fn count(client: &Client, began: Instant, limit: Duration) -> Vec<(Duration, usize)> {
    let mut seen = Vec::new();
    loop {
        let status = client.group(GROUP).await.ok();
        let since = runtime::clock::now().saturating_duration_since(began);
        if let Some(last) = status.and_then(|status| status.last_rekey) {
            let acknowledged = last.acknowledged.unwrap_or_default();
            seen.push((since, usize::try_from(acknowledged).unwrap_or(usize::MAX)));
            if last.complete {
                return seen;
            }
        }
        if since >= limit {
            return seen;
        }
        tokio::time::sleep(LOOK).await;
    }
}

impl Report {
    /// Returns whether every member registered, acknowledged every rekey and holds the same keys.
    pub fn is_clean(&self) -> bool {
        self.registrations.is_clean() && self.rekeys.iter().all(Delivered::is_clean)
    }
}

impl Delivered {
    fn is_clean(&self) -> bool {
        self.lost() == 0
            && self.members.times.len() == self.addressed
            && self.members.refused.total() == 0
            && self.members.key_sets == 1
    }

    /// Returns the time of the first poll at which the primary had `per_mille` thousandths of all
    /// acknowledgements.
    pub fn acknowledged(&self, per_mille: usize) -> Option<Duration> {
        let wanted = self.addressed.saturating_mul(per_mille).div_ceil(1000);
        let mut looks = self.counted.iter();
        looks
            .find(|(_, acknowledged)| *acknowledged >= wanted)
            .map(|(at, _)| *at)
    }

    /// Returns the number of members from which the primary received no acknowledgement.
    pub fn lost(&self) -> usize {
        let counted = self.counted.last().map_or(0, |(_, count)| *count);
        self.addressed.saturating_sub(counted)
    }

    fn of_members(&self, per_mille: usize) -> Option<Duration> {
        self.members.times.reached(per_mille, self.addressed)
    }
}

impl fmt::Display for Delivered {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} members; acknowledged by members: 50 % {}, 99 % {}, 99.9 % {}; counted by the \
             primary: 50 % {}, 99 % {}, 99.9 % {}; lost {}, duplicates {}, rejected: {}; key sets \
             {}; CPU {:.2} s; resident {} MiB",
            self.addressed,
            milliseconds(self.of_members(500)),
            milliseconds(self.of_members(990)),
            milliseconds(self.of_members(999)),
            milliseconds(self.acknowledged(500)),
            milliseconds(self.acknowledged(990)),
            milliseconds(self.acknowledged(999)),
            self.lost(),
            self.copies,
            self.members.refused,
            self.members.key_sets,
            self.processor.as_secs_f64(),
            self.resident >> 20,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delivered(addressed: usize, counted: &[(u64, usize)]) -> Delivered {
        let at =
            |(milliseconds, count): &(u64, usize)| (Duration::from_millis(*milliseconds), *count);
        Delivered {
            addressed,
            members: Rekeyed::default(),
            copies: 0,
            counted: counted.iter().map(at).collect(),
            processor: Duration::ZERO,
            resident: 0,
        }
    }

    #[test]
    fn a_share_is_acknowledged_at_the_first_look_that_shows_it() {
        let told = delivered(1000, &[(50, 400), (100, 600), (150, 998), (200, 999)]);
        assert_eq!(told.acknowledged(500), Some(Duration::from_millis(100)));
        assert_eq!(told.acknowledged(990), Some(Duration::from_millis(150)));
        assert_eq!(told.acknowledged(999), Some(Duration::from_millis(200)));
        assert_eq!(told.acknowledged(1000), None);
        assert_eq!(told.lost(), 1);
    }

    #[test]
    fn who_was_never_asked_lost_everybody() {
        let told = delivered(8, &[]);
        assert_eq!(told.acknowledged(500), None);
        assert_eq!(told.lost(), 8);
    }
}
