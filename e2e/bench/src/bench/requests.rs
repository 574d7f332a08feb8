//! Request loads: wrk against nginx, and `redis-benchmark` against Redis.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::time::ClockId;
use nix::unistd::Pid;
use processes::build_netns_command;
use runtime::shutdown::Shutdown;

use super::cgroups::CpuCgroup;
use super::child::run;
use super::daemons::Daemons;
use super::measure::{BenchMetric, RequestLoad};
use super::{CLIENT, ENDPOINT_PAIRS, HTTP_PORT, REDIS_PORT, SERVER};

/// The Debian packages that these loads and their data paths need.
pub const PACKAGES: [&str; 6] =
    ["haproxy", "nginx-light", "redis-server", "redis-tools", "wireguard-tools", "wrk"];
const TIMEOUT: Duration = Duration::from_secs(60);

/// nginx and Redis behind a data path.
pub(super) struct Servers<'a> {
    processes: Daemons,
    destination: Ipv4Addr,
    daemon_pids: Vec<u32>,
    shutdown: &'a Shutdown,
}

struct HttpResult {
    rate: f64,
    median_microseconds: f64,
    /// CPU time for each request in microseconds, of the daemons and of the whole machine.
    cpu: [f64; 2],
    /// Anonymous memory of all daemons under load.
    kibibytes: f64,
}

impl<'a> Servers<'a> {
    pub(super) fn start(
        destination: Ipv4Addr,
        daemon_pids: Vec<u32>,
        shutdown: &'a Shutdown,
    ) -> Result<Self> {
        let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;
        for (endpoint, _) in ENDPOINT_PAIRS {
            disable_pacing(endpoint.namespace)?;
            set_ipv4_option(endpoint.namespace, "tcp_tw_reuse", "1")?;
            set_ipv4_option(endpoint.namespace, "ip_local_port_range", "10000 65000")?;
        }
        let mut processes = Daemons::new()?;
        let directory = processes.directory().display().to_string();
        let config = processes.write(
            "nginx.conf",
            &format!(
                "daemon off; master_process off; pid {directory}/nginx.pid; error_log stderr;
             events {{ worker_connections 4096; }}
             http {{ access_log off; keepalive_requests 100000000;
                     server {{ listen {HTTP_PORT} backlog=4096; return 200 {}; }} }}",
                "x".repeat(1024)
            ),
        )?;
        processes.start(&SERVER, Path::new("nginx"), &["-c", &config.to_string_lossy()], &[])?;
        processes.start(
            &SERVER,
            Path::new("redis-server"),
            &["--save", "", "--protected-mode", "no", "--dir", &directory],
            &[],
        )?;
        processes.wait_for("waiting for nginx and Redis", shutdown, || {
            run_client(
                &format!("curl -sf --noproxy * http://{destination}:{HTTP_PORT}/"),
                shutdown,
            )?;
            run_client(&format!("redis-cli -h {destination} -p {REDIS_PORT} ping"), shutdown)
                .map(drop)
        })?;
        Ok(Self { processes, destination, daemon_pids, shutdown })
    }

    pub(super) fn measure(&self, load: RequestLoad) -> Result<Vec<(BenchMetric, f64)>> {
        let has_daemons = !self.daemon_pids.is_empty();
        let rate = match load {
            RequestLoad::Paced => {
                let result = self.wrk(16, "math.random(1, 30)", "")?;
                let mut values = vec![
                    (BenchMetric::RequestLatency, result.median_microseconds),
                    (BenchMetric::RequestMachineCpu, result.cpu[1]),
                ];
                values
                    .extend(has_daemons.then_some((BenchMetric::RequestDaemonCpu, result.cpu[0])));
                return Ok(values);
            }
            RequestLoad::ThousandConnections if !has_daemons => return Ok(Vec::new()),
            RequestLoad::ThousandConnections => {
                let mebibytes = self.wrk(1000, "0", "")?.kibibytes / 1024.0;
                return Ok(vec![(
                    BenchMetric::LoadedMemory,
                    mebibytes / ENDPOINT_PAIRS.len() as f64,
                )]);
            }
            RequestLoad::OneConnection => self.wrk(1, "0", "")?.rate,
            RequestLoad::ManyConnections => {
                if self.destination.is_loopback() {
                    // Fill the connection pool of the proxies.
                    self.wrk(64, "0", "")?;
                }
                self.wrk(64, "0", "")?.rate
            }
            RequestLoad::NewConnections => {
                self.wrk(16, "0", "wrk.headers.Connection = 'close'")?.rate
            }
            RequestLoad::BusyNeighbours | RequestLoad::BusyContainers => {
                let mut neighbours = Daemons::new()?;
                for _ in 0..thread::available_parallelism()?.get() {
                    neighbours.start(
                        &SERVER,
                        Path::new("sh"),
                        &["-c", "while :; do :; done"],
                        &[],
                    )?;
                }
                let pids =
                    [neighbours.pids(), self.processes.pids(), self.daemon_pids.clone()].concat();
                let isolated = pids.into_iter().filter(|_| load == RequestLoad::BusyContainers);
                let _cgroups = isolated.map(CpuCgroup::create_for).collect::<Result<Vec<_>>>()?;
                self.wrk(1, "0", "")?.rate
            }
            RequestLoad::Redis => {
                let output = run_client(
                    &format!(
                        "redis-benchmark -h {} -c 50 -n 30000 -t set -d 100 --csv",
                        self.destination
                    ),
                    self.shutdown,
                )?;
                let rate =
                    output.lines().last().and_then(|line| line.split('"').nth(3)?.parse().ok());
                rate.with_context(|| format!("unexpected output from redis-benchmark: {output}"))?
            }
        };
        Ok(vec![(BenchMetric::RequestRate(load), rate)])
    }

    /// Runs wrk. `pause` is a Lua expression for the milliseconds between a connection's requests.
    fn wrk(&self, connections: u64, pause: &str, setup: &str) -> Result<HttpResult> {
        // The first requests wait, so that the TLS handshakes of proxies are not measured.
        let lead = Duration::from_millis(50 + 3 * connections.min(64));
        let duration = Duration::from_secs(1 + connections / 500);
        let script = self.processes.write("wrk.lua", &format!(
            "{setup}
             n = 0
             function delay() n = n + 1; return n <= {connections} and {} or {pause} end
             function done(all, latency)
                 local e = all.errors
                 print(all.requests, all.duration, latency:percentile(50), e.connect + e.read + e.write + e.status)
             end",
            lead.as_millis()
        ))?;
        let line = format!(
            "wrk -t1 -c{connections} -d{} -s {} http://{}:{HTTP_PORT}/",
            duration.as_secs(),
            script.display(),
            self.destination
        );
        thread::scope(|scope| {
            let start = Instant::now();
            let client = scope.spawn(|| run_client(&line, self.shutdown));
            thread::sleep(lead);
            let before = self.cpu_seconds(start)?;
            thread::sleep(duration.saturating_sub(start.elapsed()));
            let after = self.cpu_seconds(start)?;
            let window = start.elapsed().saturating_sub(lead);
            let kibibytes = self
                .daemon_pids
                .iter()
                .map(|pid| read_field(&format!("/proc/{pid}/status"), "RssAnon:", 0))
                .sum::<Result<_>>()?;
            let output = client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            let fields = output.lines().last().unwrap_or_default().split('\t');
            let [requests @ (1.0..), microseconds, median_microseconds, 0.0] =
                fields.flat_map(str::parse).collect::<Vec<f64>>()[..]
            else {
                bail!("requests failed: {output}");
            };
            let rate = requests / (microseconds / 1e6 - lead.as_secs_f64());
            let cpu = [0, 1]
                .map(|index| (after[index] - before[index]) * 1e6 / (rate * window.as_secs_f64()));
            Ok(HttpResult { rate, median_microseconds, cpu, kibibytes })
        })
    }

    /// Reads the CPU clocks of the daemons and of the machine. Only differences are meaningful.
    fn cpu_seconds(&self, origin: Instant) -> Result<[f64; 2]> {
        let mut daemons = Duration::ZERO;
        for pid in &self.daemon_pids {
            daemons +=
                Duration::from(ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed()))?.now()?);
        }
        Ok([daemons.as_secs_f64(), read_machine_cpu_seconds(origin)?])
    }
}

/// Returns the time for which the machine's CPUs were busy. Only differences are meaningful.
pub(super) fn read_machine_cpu_seconds(origin: Instant) -> Result<f64> {
    // The kernel measures idle time exactly, but only samples busy time.
    let idle = (read_field("/proc/stat", "cpu", 3)? + read_field("/proc/stat", "cpu", 4)?) / 100.0;
    let cpus = fs::read_to_string("/proc/stat")?.matches("\ncpu").count();
    Ok(origin.elapsed().as_secs_f64() * cpus as f64 - idle)
}

/// Selects Reno, which is allowed in every namespace, and does not pace packets as BBR does.
pub(super) fn disable_pacing(namespace: &str) -> Result<()> {
    set_ipv4_option(namespace, "tcp_congestion_control", "reno")
}

fn set_ipv4_option(namespace: &str, name: &str, value: &str) -> Result<()> {
    let write = || Ok(fs::write(format!("/proc/sys/net/ipv4/{name}"), value));
    Ok(testbed::namespace::run_in(namespace, write)??)
}

fn run_client(line: &str, shutdown: &Shutdown) -> Result<String> {
    run(build_netns_command(CLIENT.namespace, "env").args(line.split(' ')), TIMEOUT, shutdown)
}

/// Returns the number at `index` after the word `key` in a file.
fn read_field(path: &str, key: &str, index: usize) -> Result<f64> {
    let text = fs::read_to_string(path)?;
    let field = text.split_whitespace().skip_while(|word| *word != key).nth(index + 1);
    Ok(field.with_context(|| format!("{path} has no {key}"))?.parse()?)
}
