//! Implements `getvpn-load registrations`, which measures the key servers' registration rate and
//! resource usage.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use gikev2::exchange::authentication::Credentials;
use gikev2::exchange::proposal::KeyExchangeChoice;
use sites::ca::Ca;

use super::credentials::{self, MemberAuthMethod};
use super::fleet::{Fleet, FleetConfig, RegistrationStats};
use super::process::ResourceUsage;
use super::servers::{GroupOptions, KeyServerCluster, MemberTrust};
use super::stats::{format_millis, per_second};
use super::{GROUP_ID, GROUP_NAME};

/// The key servers' idle timeout for IKE SAs (RFC 9838 §2.3.3), plus time to delete them.
const IKE_SA_EXPIRY_WAIT: Duration = Duration::from_secs(13);
/// The timeout for the primary to list members that registered with other key servers.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between polls of the primary's member count.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone)]
pub struct Plan {
    pub members: usize,
    pub servers: usize,
    /// The members' authentication method.
    pub authentication: MemberAuthMethod,
    pub key_exchange: KeyExchangeChoice,
    /// The maximum number of concurrent registrations.
    pub concurrency: usize,
    /// The timeout for all registrations together.
    pub timeout: Duration,
    pub bin_dir: PathBuf,
    /// Whether to wait for the IKE SAs to close and then measure memory usage again.
    pub measure_idle: bool,
}

#[derive(Debug, Clone)]
pub struct Report {
    pub members: usize,
    pub servers: usize,
    pub registrations: RegistrationStats,
    /// The number of members that the primary lists after the run.
    pub listed: usize,
    /// The combined resource usage of the key servers, or `None` if their PIDs are unknown.
    pub cost: Option<ServerUsage>,
    /// Warnings in the key servers' logs.
    pub warnings: Vec<String>,
}

/// The combined resource usage of the key servers.
#[derive(Debug, Clone, Copy)]
pub struct ServerUsage {
    /// The CPU time used during the registrations.
    pub cpu_time: Duration,
    pub rss_before: u64,
    /// Resident memory in bytes after all registrations, with the IKE SAs still open.
    pub rss_after: u64,
    /// Resident memory in bytes after the IKE SAs have closed.
    pub rss_idle: Option<u64>,
}

/// Externally started key servers, and member credentials that they accept.
pub struct ExternalServers {
    pub addresses: Vec<SocketAddr>,
    pub group_id: u32,
    /// The credentials of each member, by member index.
    pub credentials: Vec<Credentials>,
    /// The PIDs of the key servers, if they run on this machine.
    pub pids: Vec<u32>,
}

/// Starts key servers, registers the members and then stops everything.
///
/// Fails if the key servers do not become ready or the members cannot be created. Failed
/// registrations are listed in the report.
pub async fn run(plan: &Plan) -> Result<Report> {
    let (servers, fleet, mut report) = register(plan, GroupOptions::default()).await?;
    fleet.abort().await;
    report.warnings = servers.logged_warnings();
    Ok(report)
}

/// Starts key servers and registers the members, leaving both running. The report's `warnings` are
/// not collected yet.
pub(super) async fn register(
    plan: &Plan,
    settings: GroupOptions,
) -> Result<(KeyServerCluster, Fleet, Report)> {
    let (servers, mut fleet) = set_up(plan, settings).await?;
    let mut report = measure(plan, &mut fleet, plan.servers, &servers.pids()).await?;
    report.listed = wait_for_member_count(&servers, report.listed).await?;
    Ok((servers, fleet, report))
}

/// Registers the members with key servers that are already running.
pub async fn run_against_external(plan: &Plan, external: ExternalServers) -> Result<Report> {
    let servers = external.addresses.len();
    let mut fleet = Fleet::new(FleetConfig {
        servers: external.addresses,
        credentials: external.credentials,
        key_exchange: plan.key_exchange,
        group_id: external.group_id,
        concurrency: plan.concurrency,
    })
    .await?;
    let report = measure(plan, &mut fleet, servers, &external.pids).await?;
    fleet.abort().await;
    Ok(report)
}

/// Waits until the primary lists `registered` members, and returns its last count. A secondary may
/// respond to a member before the primary has applied the registration.
async fn wait_for_member_count(servers: &KeyServerCluster, registered: usize) -> Result<usize> {
    let deadline = runtime::clock::now() + MEMBER_LIST_TIMEOUT;
    loop {
        let status = servers.primary().await.group(GROUP_NAME).await?;
        let listed = usize::try_from(status.members)?;
        if listed >= registered || runtime::clock::now() >= deadline {
            return Ok(listed);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Generates credentials, starts the key servers and creates the unregistered members.
async fn set_up(plan: &Plan, settings: GroupOptions) -> Result<(KeyServerCluster, Fleet)> {
    let (servers, credentials) = match plan.authentication {
        MemberAuthMethod::PreSharedKey => {
            let keys = credentials::pre_shared_keys(plan.members);
            let trust = MemberTrust::PreSharedKeys(&keys);
            let servers =
                KeyServerCluster::start(plan.servers, &plan.bin_dir, &trust, settings).await?;
            (servers, credentials::from_pre_shared_keys(&keys))
        }
        MemberAuthMethod::Certificate => {
            let ca = Ca::for_lab("getvpn load")?;
            let issued = credentials::certificates(&ca, plan.members)?;
            let trust = MemberTrust::Certificates(&ca);
            let servers =
                KeyServerCluster::start(plan.servers, &plan.bin_dir, &trust, settings).await?;
            (servers, issued)
        }
    };
    let config = FleetConfig {
        servers: servers.ike_addresses(),
        credentials,
        key_exchange: plan.key_exchange,
        group_id: GROUP_ID,
        concurrency: plan.concurrency,
    };
    let fleet = Fleet::new(config).await?;
    Ok((servers, fleet))
}

/// Registers the members and measures the resource usage of the key server processes.
async fn measure(plan: &Plan, fleet: &mut Fleet, servers: usize, pids: &[u32]) -> Result<Report> {
    let before = ResourceUsage::from_pids(pids)?;
    let registrations = fleet.register(plan.timeout).await;
    let after = ResourceUsage::from_pids(pids)?;
    let idle = if plan.measure_idle {
        tokio::time::sleep(IKE_SA_EXPIRY_WAIT).await;
        Some(ResourceUsage::from_pids(pids)?.rss_bytes)
    } else {
        None
    };
    let cost = ServerUsage {
        cpu_time: after.cpu_time.saturating_sub(before.cpu_time),
        rss_before: before.rss_bytes,
        rss_after: after.rss_bytes,
        rss_idle: idle,
    };
    Ok(Report {
        members: fleet.count(),
        servers,
        listed: registrations.latencies.len(),
        registrations,
        cost: (!pids.is_empty()).then_some(cost),
        warnings: Vec::new(),
    })
}

impl Report {
    /// Returns whether every member registered and received unique Sender-IDs and the same keys.
    pub fn is_success(&self) -> bool {
        self.registrations.latencies.len() == self.members
            && self.listed == self.members
            && self.registrations.duplicate_sender_ids == 0
            && self.registrations.key_sets == 1
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stats = &self.registrations;
        let done = stats.latencies.len();
        writeln!(
            out,
            "registered          {done} of {} members at {} key servers in {:.2} s: {:.0} per second",
            self.members,
            self.servers,
            stats.elapsed.as_secs_f64(),
            per_second(done, stats.elapsed)
        )?;
        writeln!(
            out,
            "latency             median {}, p99 {}, max {}",
            format_millis(stats.latencies.percentile(500)),
            format_millis(stats.latencies.percentile(990)),
            format_millis(stats.latencies.max_latency())
        )?;
        writeln!(out, "failures            {}", stats.failures)?;
        writeln!(out, "retransmissions     {}", stats.retransmissions)?;
        writeln!(out, "Sender-IDs shared   {}", stats.duplicate_sender_ids)?;
        writeln!(out, "distinct key sets   {}", stats.key_sets)?;
        writeln!(out, "members listed      {}", self.listed)?;
        if let Some(cost) = self.cost {
            cost.fmt(out, done)?;
        }
        for line in self.warnings.iter().take(10) {
            writeln!(out, "key server warning  {line}")?;
        }
        Ok(())
    }
}

impl ServerUsage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>, members: usize) -> fmt::Result {
        let per_member = |bytes: u64| {
            bytes.saturating_sub(self.rss_before) / u64::try_from(members.max(1)).unwrap_or(1)
        };
        let cost = self.cpu_time.as_secs_f64();
        writeln!(
            out,
            "CPU time            {cost:.2} s across all key servers, {:.3} ms per registration",
            cost * 1e3 / members.max(1) as f64
        )?;
        writeln!(
            out,
            "resident memory     {} MiB before, {} MiB after: {} bytes per member",
            self.rss_before >> 20,
            self.rss_after >> 20,
            per_member(self.rss_after)
        )?;
        if let Some(idle) = self.rss_idle {
            writeln!(
                out,
                "                    {} MiB after the IKE SAs closed: {} bytes per member",
                idle >> 20,
                per_member(idle)
            )?;
        }
        Ok(())
    }
}
