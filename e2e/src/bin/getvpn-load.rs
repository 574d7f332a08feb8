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
use clap::{Args, Parser, Subcommand, ValueEnum};
use e2e::load::credentials::{self, Method};
use e2e::load::registrations::Foreign;
use e2e::load::servers::Terms;
use e2e::load::{feed, growth, registrations, rekey};
use e2e::program;
use gikev2::exchange::proposal::KeyExchangeChoice;
use runtime::shutdown::Shutdown;

/// Measures key servers under the load of simulated members.
#[derive(Parser)]
#[command(
    after_help = "Members and key servers share this machine's CPUs, so each rate includes the cost of both sides.\n\nExit codes: 0 every member registered and was rekeyed, 1 error, 2 usage, 3 some members failed to register or rekey."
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
        load: Load,
        #[command(flatten)]
        foreign: ForeignArguments,
    },
    /// Register simulated members, then rekey the group
    #[command(
        after_help = "Examples:\n  getvpn-load rekey --members 8000\n  getvpn-load rekey --members 10000 --rekeys 60 --every 1000"
    )]
    Rekey {
        #[command(flatten)]
        load: Load,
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
        programs: Programs,
        /// Measure scaling with GroupMembers and pods on the running cluster instead. Run
        /// `cargo xtask cluster install` first
        #[arg(long)]
        cluster: bool,
    },
    /// Measure the cost of pod churn for the operator and the members of a large group. Requires
    /// root and a cluster
    #[command(
        after_help = "Run `cargo xtask cluster install --profile release` first, and `cargo xtask cluster down` afterwards."
    )]
    Feed(feed::Plan),
}

#[derive(Args)]
struct Programs {
    /// Directory containing the `keyserver` binary; defaults to the directory of this binary
    #[arg(long, env = "GETVPN_BIN_DIR")]
    programs: Option<PathBuf>,
}

#[derive(Args)]
struct Load {
    /// Number of simulated members
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    members: u32,
    /// Number of key servers to start for this run
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
    start: u8,
    /// Authentication method of the members
    #[arg(long, value_enum, default_value_t = Method::PreSharedKey)]
    authentication: Method,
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
    programs: Programs,
    /// Wait for the IKE SAs to close, then report memory usage
    #[arg(long)]
    idle: bool,
}

#[derive(Args)]
struct ForeignArguments {
    /// Address of an already running key server to use; may be repeated
    #[arg(long = "key-server", requires = "pre_shared_keys")]
    key_servers: Vec<SocketAddr>,
    /// The key servers' pre-shared key file, with keys for the simulated members m-0.member.getvpn,
    /// m-1.member.getvpn, …
    #[arg(long, requires = "key_servers")]
    pre_shared_keys: Option<PathBuf>,
    /// Group ID
    #[arg(long, default_value_t = e2e::load::GROUP_ID)]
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

impl Programs {
    fn directory(&self) -> Result<PathBuf> {
        program::directory(self.programs.as_deref())
    }
}

impl Load {
    fn plan(&self) -> Result<registrations::Plan> {
        Ok(registrations::Plan {
            members: usize::try_from(self.members)?,
            servers: usize::from(self.start),
            authentication: self.authentication,
            key_exchange: match self.key_exchange {
                KeyExchange::Hybrid => KeyExchangeChoice::X25519MlKem768,
                KeyExchange::X25519 => KeyExchangeChoice::X25519,
            },
            parallel: usize::try_from(self.parallel)?,
            limit: Duration::from_secs(self.limit),
            programs: self.programs.directory()?,
            idle: self.idle,
        })
    }
}

impl ForeignArguments {
    /// Returns the external key servers given on the command line, if any.
    fn key_servers(&self, members: usize) -> Result<Option<Foreign>> {
        let Some(path) = &self.pre_shared_keys else {
            return Ok(None);
        };
        let known = keyserver::config::pre_shared_keys(path)?;
        let mut keys = Vec::with_capacity(members);
        for index in 0..members {
            let name = credentials::member_name(index);
            let own = known.iter().find(|entry| entry.identity.value == name);
            let own =
                own.with_context(|| format!("{}: no pre-shared key for {name}", path.display()))?;
            keys.push(own.key.to_vec());
        }
        Ok(Some(Foreign {
            addresses: self.key_servers.clone(),
            group_id: self.group,
            credentials: credentials::shared(&keys),
            ids: self.process_ids.clone(),
        }))
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    program::exit_code(interruptible(&arguments.command).await)
}

/// Runs `command` and cancels it on a signal, so that the key servers are also stopped then.
async fn interruptible(command: &Command) -> Result<bool> {
    let (_trigger, mut shutdown) = Shutdown::on_signals()?;
    tokio::select! {
        () = shutdown.wait() => bail!("interrupted"),
        result = run(command) => result,
    }
}

async fn run(command: &Command) -> Result<bool> {
    match command {
        &Command::Feed(plan) => {
            print!(
                "{}",
                tokio::task::spawn_blocking(move || feed::run(plan)).await??
            );
            Ok(true)
        }
        Command::Growth { programs, cluster } => {
            let show = |line: &str| println!("{line}");
            if *cluster {
                tokio::task::spawn_blocking(move || growth::operator::run(show)).await??;
            } else {
                growth::run(&programs.directory()?, show).await?;
            }
            Ok(true)
        }
        Command::Registrations { load, foreign } => {
            let plan = load.plan()?;
            let report = match foreign.key_servers(plan.members)? {
                Some(foreign) => {
                    ensure!(
                        plan.authentication == Method::PreSharedKey,
                        "--key-server requires pre-shared key authentication"
                    );
                    registrations::run_at(&plan, foreign).await?
                }
                None => registrations::run(&plan).await?,
            };
            print!("{report}");
            Ok(report.is_clean())
        }
        Command::Rekey {
            load,
            rekeys,
            every,
            batch_size,
            acknowledgement_timeout,
        } => {
            let mut terms = Terms::default();
            terms.batch_size = batch_size.unwrap_or(terms.batch_size);
            if let Some(milliseconds) = acknowledgement_timeout {
                terms.acknowledgement_timeout = Duration::from_millis(*milliseconds);
            }
            let plan = rekey::Plan {
                registrations: load.plan()?,
                terms,
                rekeys: usize::try_from(*rekeys)?,
                every: Duration::from_millis(*every),
            };
            let report = rekey::run(&plan, |number, told| {
                println!("rekey {:<4}          {told}", number + 1);
            })
            .await?;
            print!("{}", report.registrations);
            Ok(report.is_clean())
        }
    }
}
