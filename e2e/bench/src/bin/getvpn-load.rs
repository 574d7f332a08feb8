//! Load generator for real key servers. Measures the registration rate and the time a rekey takes
//! to reach all members.
//!
//! ```text
//! getvpn-load registrations --members 8000
//! getvpn-load registrations --members 8000 --start 3 --authentication certificate
//! getvpn-load rekey --members 8000
//! getvpn-load growth
//! ```

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use benchmarks::load::credentials::{self, MemberAuthMethod};
use benchmarks::load::registrations::ExternalServers;
use benchmarks::load::servers::GroupOptions;
use benchmarks::load::{failover, feed, growth, pods, registrations, rekey, roster, webhook};
use clap::{Args, Parser, Subcommand, ValueEnum};
use e2e::program;
use gikev2::exchange::proposal::KeyExchangeChoice;
use runtime::shutdown::Shutdown;

/// Measures key servers under the load of simulated members.
#[derive(Parser)]
#[command(
    after_help = "Members and key servers share this machine's CPUs, so each rate includes the cost of both sides.\n\nExit codes: 0 every member registered and was rekeyed, 1 error, 2 usage, 3 some members failed to register or rekey, or a roster scenario failed."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Register simulated members, which then leave
    #[command(
        after_help = "Examples:\n  getvpn-load registrations --members 8000\n  getvpn-load registrations --members 8000 --start 3 --authentication certificate\n  getvpn-load registrations --key-server 192.0.2.1:848 --pre-shared-keys psk.yaml --group 1234"
    )]
    Registrations {
        #[command(flatten)]
        load: LoadArguments,
        #[command(flatten)]
        foreign: ExternalServerArguments,
    },
    /// Register simulated members, then rekey the group
    #[command(
        after_help = "Examples:\n  getvpn-load rekey --members 8000\n  getvpn-load rekey --members 10000 --rekeys 60 --every 1000"
    )]
    Rekey {
        #[command(flatten)]
        load: LoadArguments,
        /// Number of consecutive rekeys
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
        rekeys: u32,
        /// Interval between rekeys, in milliseconds
        #[arg(long, default_value_t = 1000)]
        every: u64,
        /// Number of members per rekey batch, set in the group policy
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1000))]
        batch_size: Option<u32>,
        /// Milliseconds before an unacknowledged rekey is retransmitted, set in the group policy
        #[arg(long)]
        acknowledgement_timeout: Option<u64>,
    },
    /// Measure how cost scales with 10 and 100 times as many rules, groups, members and routes.
    /// Requires root
    Growth {
        #[command(flatten)]
        programs: BinDirArguments,
        /// Measure scaling with GroupMembers and pods on the running cluster instead. Run
        /// `cargo xtask cluster install` first
        #[arg(long)]
        cluster: bool,
    },
    /// Measure what a large group costs the operator, the key servers and each member, with churn,
    /// policies and a change of leader. Requires root and a new cluster
    #[command(
        after_help = "Run `cargo xtask cluster install --profile release` first, and `cargo xtask cluster down` afterwards."
    )]
    Feed(feed::FeedPlan),
    /// Measure how long a group has no primary after it is stopped, killed or suspended. Requires
    /// root
    Failover,
    /// Measure how long the injection webhook takes to review a pod. Requires a cluster
    Webhook,
    /// Compare the start time and idle CPU usage of pods without a member, with a sidecar and with
    /// a node agent. Requires root, a cluster and an otherwise idle machine
    Pods {
        /// Kinds of pod, in order, such as `init node init node`; defaults to all
        kinds: Vec<pods::PodKind>,
        /// Number of pods that start at once
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=200))]
        count: u32,
    },
    /// Measure the rule `between: Members` while pods start, addresses are reused and the operator
    /// fails. Requires root and a cluster
    Roster {
        /// Scenarios to run; defaults to all
        scenarios: Vec<roster::Scenario>,
        /// Number of pods that `pod-starts` and `address-reuse` start
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
        count: u32,
    },
}

#[derive(Args)]
struct BinDirArguments {
    /// Directory containing the `keyserver` binary; defaults to the directory of this binary
    #[arg(long, env = "GETVPN_BIN_DIR")]
    programs: Option<PathBuf>,
}

#[derive(Args)]
struct LoadArguments {
    /// Number of simulated members
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    members: u32,
    /// Number of key servers to start for this run
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    start: u8,
    /// Authentication method of the members
    #[arg(long, value_enum, default_value_t = MemberAuthMethod::PreSharedKey)]
    authentication: MemberAuthMethod,
    /// Key exchange that members offer
    #[arg(long, value_enum, default_value_t = KeyExchange::Hybrid)]
    key_exchange: KeyExchange,
    /// Number of concurrent registrations
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    parallel: u32,
    /// Timeout in seconds for the registration phase and for each rekey
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    limit: u64,
    #[command(flatten)]
    programs: BinDirArguments,
    /// Wait for the IKE SAs to close, then report memory usage
    #[arg(long)]
    idle: bool,
}

#[derive(Args)]
struct ExternalServerArguments {
    /// Address of an already running key server to use; may be repeated
    #[arg(long = "key-server", requires = "pre_shared_keys")]
    key_servers: Vec<SocketAddr>,
    /// The key servers' pre-shared key file, with keys for the simulated members m-0.member.getvpn,
    /// m-1.member.getvpn, …
    #[arg(long, requires = "key_servers")]
    pre_shared_keys: Option<PathBuf>,
    /// Group ID
    #[arg(long, default_value_t = benchmarks::load::GROUP_ID)]
    group: u32,
    /// PID of a local key server whose resource usage is reported; may be repeated
    #[arg(long = "process-id", requires = "key_servers")]
    process_ids: Vec<u32>,
}

#[derive(Clone, Copy, ValueEnum)]
enum KeyExchange {
    /// X25519 with ML-KEM-768
    Hybrid,
    /// X25519 only
    X25519,
}

impl BinDirArguments {
    fn directory(&self) -> Result<PathBuf> {
        program::bin_dir(self.programs.as_deref())
    }
}

impl LoadArguments {
    fn plan(&self) -> Result<registrations::Plan> {
        Ok(registrations::Plan {
            members: usize::try_from(self.members)?,
            servers: usize::from(self.start),
            authentication: self.authentication,
            key_exchange: match self.key_exchange {
                KeyExchange::Hybrid => KeyExchangeChoice::X25519MlKem768,
                KeyExchange::X25519 => KeyExchangeChoice::X25519,
            },
            concurrency: usize::try_from(self.parallel)?,
            timeout: Duration::from_secs(self.limit),
            bin_dir: self.programs.directory()?,
            measure_idle: self.idle,
        })
    }
}

impl ExternalServerArguments {
    /// Returns the external key servers given on the command line, if any.
    fn key_servers(&self, members: usize) -> Result<Option<ExternalServers>> {
        let Some(path) = &self.pre_shared_keys else {
            return Ok(None);
        };
        let entries = keyserver::config::load_pre_shared_keys(path)?;
        let mut keys = Vec::with_capacity(members);
        for index in 0..members {
            let name = credentials::member_name(index);
            let psk = entries.iter().find(|entry| entry.identity.value == name);
            let psk =
                psk.with_context(|| format!("{}: no pre-shared key for {name}", path.display()))?;
            keys.push(psk.key.to_vec());
        }
        Ok(Some(ExternalServers {
            addresses: self.key_servers.clone(),
            group_id: self.group,
            credentials: credentials::from_pre_shared_keys(&keys),
            pids: self.process_ids.clone(),
        }))
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    program::exit_code(run_until_interrupted(&arguments.command).await)
}

/// Runs `command` and cancels it on a signal, so that the key servers are also stopped then.
async fn run_until_interrupted(command: &Command) -> Result<bool> {
    let (_trigger, mut shutdown) = Shutdown::with_signal_handlers()?;
    tokio::select! {
        () = shutdown.wait() => bail!("interrupted"),
        result = run(command) => result,
    }
}

async fn print_report(measure: impl FnOnce() -> Result<String> + Send + 'static) -> Result<bool> {
    print!("{}", tokio::task::spawn_blocking(measure).await??);
    Ok(true)
}

async fn run(command: &Command) -> Result<bool> {
    match command {
        Command::Failover => print_report(failover::run).await,
        Command::Webhook => print_report(webhook::run).await,
        Command::Pods { kinds, count } => {
            let kinds = kinds.clone();
            let count = *count;
            print_report(move || pods::run(&kinds, count)).await
        }
        Command::Roster { scenarios, count } => {
            let scenarios = scenarios.clone();
            let count = *count;
            tokio::task::spawn_blocking(move || roster::run(&scenarios, count)).await?
        }
        Command::Feed(plan) => {
            let plan = plan.clone();
            tokio::task::spawn_blocking(move || feed::run(plan)).await??;
            Ok(true)
        }
        Command::Growth { programs, cluster } => {
            let print_line = |line: &str| println!("{line}");
            if *cluster {
                tokio::task::spawn_blocking(move || growth::operator::run(print_line)).await??;
            } else {
                growth::run(&programs.directory()?, print_line).await?;
            }
            Ok(true)
        }
        Command::Registrations { load, foreign: external } => {
            let plan = load.plan()?;
            let report = match external.key_servers(plan.members)? {
                Some(external) => {
                    ensure!(
                        plan.authentication == MemberAuthMethod::PreSharedKey,
                        "--key-server requires pre-shared key authentication"
                    );
                    registrations::run_against_external(&plan, external).await?
                }
                None => registrations::run(&plan).await?,
            };
            print!("{report}");
            Ok(report.is_success())
        }
        Command::Rekey { load, rekeys, every, batch_size, acknowledgement_timeout } => {
            let mut settings = GroupOptions::default();
            settings.batch_size = batch_size.unwrap_or(settings.batch_size);
            if let Some(milliseconds) = acknowledgement_timeout {
                settings.acknowledgement_timeout = Duration::from_millis(*milliseconds);
            }
            let plan = rekey::Plan {
                registrations: load.plan()?,
                settings,
                rekeys: usize::try_from(*rekeys)?,
                interval: Duration::from_millis(*every),
            };
            let report = rekey::run(&plan, |number, result| {
                println!("rekey {:<4}          {result}", number + 1);
            })
            .await?;
            print!("{}", report.registrations);
            Ok(report.is_success())
        }
    }
}
