//! Implements `getvpn-load registrations`, which measures the key servers' registration rate and
//! resource usage.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::proposal::KeyExchangeChoice;
use testbed::provision::certificates::Authority;

use super::credentials::{self, Method};
use super::fleet::{Fleet, Orders, Registrations};
use super::process::Usage;
use super::servers::{Servers, Terms, Trust};
use super::stats::{milliseconds, per_second};
use super::{GROUP, GROUP_ID};

/// The key servers' idle timeout for IKE SAs (RFC 9838 §2.3.3), plus time to delete them.
const IDLE: Duration = Duration::from_secs(13);
/// The timeout for the primary to list members that registered with other key servers.
const LISTING: Duration = Duration::from_secs(30);
/// The interval between polls of the primary's member count.
const LOOK: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub struct Plan {
    pub members: usize,
    pub servers: usize,
    /// The members' authentication method.
    pub authentication: Method,
    pub key_exchange: KeyExchangeChoice,
    /// The maximum number of concurrent registrations.
    pub parallel: usize,
    /// The timeout for all registrations together.
    pub limit: Duration,
    pub programs: PathBuf,
    /// Whether to wait for the IKE SAs to close and then measure memory usage again.
    pub idle: bool,
}

#[derive(Debug, Clone)]
pub struct Report {
    pub members: usize,
    pub servers: usize,
    pub registrations: Registrations,
    /// The number of members that the primary lists after the run.
    pub listed: usize,
    /// The combined resource usage of the key servers, or `None` if their PIDs are unknown.
    pub cost: Option<Cost>,
    /// Warnings in the key servers' logs.
    pub trouble: Vec<String>,
}

/// The combined resource usage of the key servers.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    /// The CPU time used during the registrations.
    pub processor: Duration,
    pub before: u64,
    /// Resident memory in bytes after all registrations, with the IKE SAs still open.
    pub after: u64,
    /// Resident memory in bytes after the IKE SAs have closed.
    pub idle: Option<u64>,
}

/// Externally started key servers, and member credentials that they accept.
pub struct Foreign {
    pub addresses: Vec<SocketAddr>,
    pub group_id: u32,
    /// The credentials of each member, by member index.
    pub credentials: Vec<Credentials>,
    /// The PIDs of the key servers, if they run on this machine.
    pub ids: Vec<u32>,
}

/// Starts key servers, registers the members and then stops everything.
///
/// Fails if the key servers do not become ready or the members cannot be created. Failed
/// registrations are listed in the report.
pub async fn run(plan: &Plan) -> Result<Report> {
    let (servers, fleet, mut report) = register(plan, Terms::default()).await?;
    fleet.end().await;
    report.trouble = servers.trouble();
    Ok(report)
}

/// Starts key servers and registers the members, leaving both running. The report's `warnings` are
/// not collected yet.
pub(super) async fn register(plan: &Plan, terms: Terms) -> Result<(Servers, Fleet, Report)> {
    let (servers, mut fleet) = begin(plan, terms).await?;
    let mut report = measure(plan, &mut fleet, plan.servers, &servers.ids()).await?;
    report.listed = listed(&servers, report.listed).await?;
    Ok((servers, fleet, report))
}

/// Registers the members with key servers that are already running.
pub async fn run_at(plan: &Plan, foreign: Foreign) -> Result<Report> {
    let servers = foreign.addresses.len();
    let mut fleet = Fleet::new(Orders {
        servers: foreign.addresses,
        credentials: foreign.credentials,
        key_exchange: plan.key_exchange,
        group_id: foreign.group_id,
        parallel: plan.parallel,
    })
    .await?;
    let report = measure(plan, &mut fleet, servers, &foreign.ids).await?;
    fleet.end().await;
    Ok(report)
}

/// Waits until the primary lists `registered` members, and returns its last count. A secondary may
/// respond to a member before the primary has applied the registration.
async fn listed(servers: &Servers, registered: usize) -> Result<usize> {
    let deadline = runtime::clock::now() + LISTING;
    loop {
        let status = servers.primary().await?.group(GROUP).await?;
        let listed = usize::try_from(status.members)?;
        if listed >= registered || runtime::clock::now() >= deadline {
            return Ok(listed);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Generates credentials, starts the key servers and creates the unregistered members.
async fn begin(plan: &Plan, terms: Terms) -> Result<(Servers, Fleet)> {
    let (servers, credentials) = match plan.authentication {
        Method::PreSharedKey => {
            let keys = credentials::pre_shared_keys(plan.members);
            let trust = Trust::PreSharedKeys(&keys);
            let servers = Servers::start(plan.servers, &plan.programs, &trust, terms).await?;
            (servers, credentials::shared(&keys))
        }
        Method::Certificate => {
            let authority = Authority::new("getvpn load")?;
            let made = credentials::certificates(&authority, plan.members)?;
            let trust = Trust::Certificates(&authority);
            let servers = Servers::start(plan.servers, &plan.programs, &trust, terms).await?;
            (servers, made)
        }
    };
    let orders = Orders {
        servers: servers.ike(),
        credentials,
        key_exchange: plan.key_exchange,
        group_id: GROUP_ID,
        parallel: plan.parallel,
    };
    let fleet = Fleet::new(orders).await?;
    Ok((servers, fleet))
}

/// Registers the members and measures the resource usage of the key server processes.
async fn measure(plan: &Plan, fleet: &mut Fleet, servers: usize, ids: &[u32]) -> Result<Report> {
    let before = Usage::of(ids)?;
    let registrations = fleet.register(plan.limit).await;
    let after = Usage::of(ids)?;
    let idle = if plan.idle {
        tokio::time::sleep(IDLE).await;
        Some(Usage::of(ids)?.resident)
    } else {
        None
    };
    let cost = Cost {
        processor: after.processor.saturating_sub(before.processor),
        before: before.resident,
        after: after.resident,
        idle,
    };
    Ok(Report {
        members: fleet.count(),
        servers,
        listed: registrations.times.len(),
        registrations,
        cost: (!ids.is_empty()).then_some(cost),
        trouble: Vec::new(),
    })
}

impl Report {
    /// Returns whether every member registered and received unique Sender-IDs and the same keys.
    pub fn is_clean(&self) -> bool {
        self.registrations.times.len() == self.members
            && self.listed == self.members
            && self.registrations.shared_sender_ids == 0
            && self.registrations.key_sets == 1
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let told = &self.registrations;
        let done = told.times.len();
        writeln!(
            out,
            "registered          {done} of {} members at {} key servers in {:.2} s: {:.0} per second",
            self.members,
            self.servers,
            told.elapsed.as_secs_f64(),
            per_second(done, told.elapsed)
        )?;
        writeln!(
            out,
            "latency             median {}, p99 {}, max {}",
            milliseconds(told.times.percentile(500)),
            milliseconds(told.times.percentile(990)),
            milliseconds(told.times.longest())
        )?;
        writeln!(out, "failures            {}", told.failures)?;
        writeln!(out, "retransmissions     {}", told.repeated)?;
        writeln!(out, "Sender-IDs shared   {}", told.shared_sender_ids)?;
        writeln!(out, "distinct key sets   {}", told.key_sets)?;
        writeln!(out, "members listed      {}", self.listed)?;
        if let Some(cost) = self.cost {
            cost.fmt(out, done)?;
        }
        for line in self.trouble.iter().take(10) {
            writeln!(out, "key server warning  {line}")?;
        }
        Ok(())
    }
}

impl Cost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>, members: usize) -> fmt::Result {
        let each = |octets: u64| {
            octets.saturating_sub(self.before) / u64::try_from(members.max(1)).unwrap_or(1)
        };
        let cost = self.processor.as_secs_f64();
        writeln!(
            out,
            "CPU time            {cost:.2} s across all key servers, {:.3} ms per registration",
            cost * 1e3 / members.max(1) as f64
        )?;
        writeln!(
            out,
            "resident memory     {} MiB before, {} MiB after: {} bytes per member",
            self.before >> 20,
            self.after >> 20,
            each(self.after)
        )?;
        if let Some(idle) = self.idle {
            writeln!(
                out,
                "                    {} MiB after the IKE SAs closed: {} bytes per member",
                idle >> 20,
                each(idle)
            )?;
        }
        Ok(())
    }
}
