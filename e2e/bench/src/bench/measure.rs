//! Definitions of the benchmark's loads, metrics and samples.

use std::borrow::Cow;
use std::time::Duration;

use super::pod_load::{PodLoad, PodTraffic};

/// UDP payload sizes of the small and large test datagrams, in bytes. The large size fits every
/// tunnel's MTU.
pub(super) const SMALL_PAYLOAD: usize = 64;
pub(super) const LARGE_PAYLOAD: usize = 1344;

const THROUGHPUT_UNIT: &str = "Gbit/s";
const LINK_THROUGHPUT_UNIT: &str = "Mbit/s";
const FIRST_REQUEST_UNIT: &str = "ms, first request";
const TAIL_LATENCY_UNIT: &str = "ms, 99th percentile";
const PACKET_RATE_UNIT: &str = "packets/s";
const REQUEST_RATE_UNIT: &str = "requests/s";
const CPU_UNIT: &str = "s per Gbit";
const MEMORY_UNIT: &str = "MiB";

/// A metric measured for each data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BenchMetric {
    InPods(PodLoad),
    /// CPU time of both nodes for each request or Gbit.
    CpuInPods(PodLoad),
    /// Time for a new pod to connect and get its first response.
    FirstRequest(PodLoad),
    /// 99th percentile of the latency of requests beside a stream.
    TailLatency(PodLoad),
    /// The conntrack entries that new connections leave on the client's node.
    NodeConntrackEntries,
    RequestRate(RequestLoad),
    /// Median latency at 1,000 requests a second.
    RequestLatency,
    /// CPU time of the data path's processes for each request, at 1,000 a second.
    RequestDaemonCpu,
    /// CPU time of the whole machine for each request, at 1,000 a second.
    RequestMachineCpu,
    /// Anonymous memory of one endpoint's processes with 1,000 busy connections.
    LoadedMemory,
    /// Throughput of one TCP stream.
    TcpOneStream,
    /// Combined throughput of four TCP streams.
    TcpFourStreams,
    /// Combined throughput of eight TCP streams.
    TcpEightStreams,
    /// Combined throughput of two simultaneous TCP streams, one in each direction.
    TcpBidirectional,
    /// CPU time of the data path's processes with one TCP stream.
    CpuOneStream,
    /// CPU time of the data path's processes with four TCP streams.
    CpuFourStreams,
    /// Highest rate of small datagrams with at most 0.5 % loss.
    LosslessRateSmall,
    /// Highest rate of large datagrams with at most 0.5 % loss.
    LosslessRateLarge,
    /// Receive rate during an unpaced flood of small datagrams.
    Flood,
    /// Receive rate during a flood of small datagrams sent round-robin to 1,000 destinations.
    FanOutFlood,
    /// Median round-trip time of a small datagram on an idle path.
    RttMedian,
    /// 99th percentile round-trip time on an idle path.
    RttP99,
    /// Median round-trip time of a small datagram while one TCP stream is running.
    LoadedRttMedian,
    /// 99th percentile round-trip time while one TCP stream is running.
    LoadedRttP99,
    /// Resident memory of one endpoint's processes before any load is applied.
    Memory,
    /// Time from starting an endpoint's process to its first packet, with the peer already running.
    TimeToFirstPacket,
}

impl BenchMetric {
    /// Returns all metrics, in the order of the results table.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::InPods, Self::FirstRequest, Self::TailLatency, Self::CpuInPods]
            .into_iter()
            .flat_map(|metric| PodLoad::ALL.map(metric))
            .chain([Self::NodeConntrackEntries])
            .chain(Self::BETWEEN_NAMESPACES)
    }

    const BETWEEN_NAMESPACES: [Self; 26] = [
        Self::RequestRate(RequestLoad::ManyConnections),
        Self::RequestRate(RequestLoad::OneConnection),
        Self::RequestRate(RequestLoad::NewConnections),
        Self::RequestRate(RequestLoad::BusyNeighbours),
        Self::RequestRate(RequestLoad::BusyContainers),
        Self::RequestRate(RequestLoad::Redis),
        Self::RequestLatency,
        Self::RequestDaemonCpu,
        Self::RequestMachineCpu,
        Self::LoadedMemory,
        Self::TcpOneStream,
        Self::TcpFourStreams,
        Self::TcpEightStreams,
        Self::TcpBidirectional,
        Self::CpuOneStream,
        Self::CpuFourStreams,
        Self::LosslessRateSmall,
        Self::LosslessRateLarge,
        Self::Flood,
        Self::FanOutFlood,
        Self::RttMedian,
        Self::RttP99,
        Self::LoadedRttMedian,
        Self::LoadedRttP99,
        Self::Memory,
        Self::TimeToFirstPacket,
    ];

    /// Returns the metric's key in the JSON report.
    pub fn name(self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            Self::InPods(load) => load.name,
            Self::CpuInPods(load) => return format!("{}Cpu", load.name).into(),
            Self::FirstRequest(load) => return format!("{}FirstRequest", load.name).into(),
            Self::TailLatency(load) => return format!("{}TailLatency", load.name).into(),
            Self::NodeConntrackEntries => "nodeConntrackEntries",
            Self::RequestRate(load) => load.name_and_title().0,
            Self::RequestLatency => "requestLatency",
            Self::RequestDaemonCpu => "requestDaemonCpu",
            Self::RequestMachineCpu => "requestMachineCpu",
            Self::LoadedMemory => "memory1000Connections",
            Self::TcpOneStream => "tcpOneStream",
            Self::TcpFourStreams => "tcpFourStreams",
            Self::TcpEightStreams => "tcpEightStreams",
            Self::TcpBidirectional => "tcpBothDirections",
            Self::CpuOneStream => "daemonProcessorOneStream",
            Self::CpuFourStreams => "daemonProcessorFourStreams",
            Self::LosslessRateSmall => "udp64WithoutLoss",
            Self::LosslessRateLarge => "udp1344WithoutLoss",
            Self::Flood => "udp64Flood",
            Self::FanOutFlood => "udp64FloodTo1000",
            Self::RttMedian => "roundTripMedian",
            Self::RttP99 => "roundTrip99Of100",
            Self::LoadedRttMedian => "roundTripUnderLoadMedian",
            Self::LoadedRttP99 => "roundTripUnderLoad99Of100",
            Self::Memory => "memory",
            Self::TimeToFirstPacket => "startToFirstPacket",
        })
    }

    /// Returns the metric's human-readable title.
    pub fn title(self) -> &'static str {
        match self {
            Self::InPods(load)
            | Self::CpuInPods(load)
            | Self::FirstRequest(load)
            | Self::TailLatency(load) => load.title,
            Self::NodeConntrackEntries => "a node's conntrack entries",
            Self::RequestRate(load) => load.name_and_title().1,
            Self::RequestLatency => "median latency at 1,000 requests/s",
            Self::RequestDaemonCpu => "CPU of both daemons for each of them",
            Self::RequestMachineCpu => "CPU of the machine for each of them",
            Self::LoadedMemory => "memory of one end, 1,000 connections",
            Self::TcpOneStream => "TCP, one stream",
            Self::TcpFourStreams => "TCP, four streams",
            Self::TcpEightStreams => "TCP, eight streams",
            Self::TcpBidirectional => "TCP, both directions at once",
            Self::CpuOneStream => "CPU of the daemons, one stream",
            Self::CpuFourStreams => "CPU of the daemons, four streams",
            Self::LosslessRateSmall => "UDP 64 bytes without loss",
            Self::LosslessRateLarge => "UDP 1344 bytes without loss",
            Self::Flood => "UDP 64 bytes, flood, received",
            Self::FanOutFlood => "the same to 1,000 destinations",
            Self::RttMedian => "round trip at idle, median",
            Self::RttP99 => "round trip at idle, 99 of 100",
            Self::LoadedRttMedian => "round trip beside a stream, median",
            Self::LoadedRttP99 => "round trip beside a stream, 99 of 100",
            Self::Memory => "memory of one end at idle",
            Self::TimeToFirstPacket => "start of one end to its first packet",
        }
    }

    pub fn unit(self) -> &'static str {
        match self {
            Self::TcpOneStream
            | Self::TcpFourStreams
            | Self::TcpEightStreams
            | Self::TcpBidirectional => THROUGHPUT_UNIT,
            Self::CpuOneStream | Self::CpuFourStreams => CPU_UNIT,
            Self::LosslessRateSmall | Self::LosslessRateLarge => PACKET_RATE_UNIT,
            Self::Flood | Self::FanOutFlood => PACKET_RATE_UNIT,
            Self::RttMedian | Self::RttP99 => "µs",
            Self::LoadedRttMedian | Self::LoadedRttP99 => "µs",
            Self::Memory | Self::LoadedMemory => MEMORY_UNIT,
            Self::InPods(load) if load.traffic == PodTraffic::Stream => THROUGHPUT_UNIT,
            Self::CpuInPods(load) if load.traffic == PodTraffic::Stream => CPU_UNIT,
            Self::InPods(load) if matches!(load.traffic, PodTraffic::OverLink(_)) => {
                LINK_THROUGHPUT_UNIT
            }
            Self::FirstRequest(_) => FIRST_REQUEST_UNIT,
            Self::TailLatency(_) => TAIL_LATENCY_UNIT,
            Self::CpuInPods(_) => "µs of CPU per request",
            Self::NodeConntrackEntries => "per 1,000 connections",
            Self::InPods(_) | Self::RequestRate(_) => REQUEST_RATE_UNIT,
            Self::RequestLatency | Self::RequestDaemonCpu | Self::RequestMachineCpu => "µs",
            Self::TimeToFirstPacket => "ms",
        }
    }

    pub fn higher_is_better(self) -> bool {
        matches!(
            self.unit(),
            THROUGHPUT_UNIT | LINK_THROUGHPUT_UNIT | PACKET_RATE_UNIT | REQUEST_RATE_UNIT
        )
    }

    /// Formats a value of this metric for display, without the unit.
    pub fn format_value(self, value: f64) -> String {
        match self.unit() {
            THROUGHPUT_UNIT => format!("{value:.2}"),
            CPU_UNIT => format!("{value:.3}"),
            PACKET_RATE_UNIT | REQUEST_RATE_UNIT => format_packet_rate(value),
            MEMORY_UNIT | LINK_THROUGHPUT_UNIT | FIRST_REQUEST_UNIT | TAIL_LATENCY_UNIT => {
                format!("{value:.1}")
            }
            _ => format!("{value:.0}"),
        }
    }
}

/// Formats a packet rate with thousands separators, rounded to match the measurement's precision.
fn format_packet_rate(value: f64) -> String {
    let step = match value {
        10_000.0.. => 100.0,
        1_000.0.. => 10.0,
        _ => 1.0,
    };
    let rounded = (value / step).round() * step;
    let digits = format!("{rounded:.0}");
    let mut formatted = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            formatted.push(',');
        }
        formatted.push(digit);
    }
    formatted
}

/// A load of requests and responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RequestLoad {
    ManyConnections,
    OneConnection,
    NewConnections,
    BusyNeighbours,
    BusyContainers,
    Redis,
    Paced,
    ThousandConnections,
}

impl RequestLoad {
    /// All loads, in the order in which they are applied.
    pub const ALL: [Self; 8] = [
        Self::ManyConnections,
        Self::OneConnection,
        Self::NewConnections,
        Self::BusyNeighbours,
        Self::BusyContainers,
        Self::Redis,
        Self::Paced,
        Self::ThousandConnections,
    ];

    fn name_and_title(self) -> (&'static str, &'static str) {
        match self {
            Self::ManyConnections => ("http64Connections", "HTTP, 64 connections"),
            Self::OneConnection => ("httpOneConnection", "HTTP, 1 connection"),
            Self::NewConnections => ("httpNewConnections", "HTTP, a new connection each"),
            Self::BusyNeighbours => ("httpBusyNeighbours", "1 connection, all CPUs busy"),
            Self::BusyContainers => ("httpBusyContainers", "the same in separate cgroups"),
            Self::Redis => ("redis50Clients", "Redis, 50 clients"),
            Self::Paced => ("httpPaced", "HTTP, 1,000 requests/s"),
            Self::ThousandConnections => ("http1000Connections", "HTTP, 1,000 connections"),
        }
    }
}

/// A traffic pattern applied to a data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    Requests(RequestLoad),
    /// No traffic. Measures the data path before any load is applied.
    Idle,
    /// UDP echo requests, one at a time.
    RoundTrip,
    /// UDP echo requests, one at a time, while one TCP stream is running.
    RoundTripLoaded,
    /// The given number of parallel TCP streams.
    Tcp(u8),
    /// TCP in both directions at once.
    TcpBidirectional,
    /// A search for the highest lossless UDP rate at the given payload size in bytes.
    LosslessUdp(usize),
    /// Small datagrams sent as fast as possible.
    Flood,
    /// Small datagrams sent as fast as possible, round-robin to 1,000 destinations.
    FanOutFlood,
}

impl Load {
    /// The loads of streams and datagrams, in the order in which they are applied.
    pub const PACKETS: [Self; 11] = [
        Self::Idle,
        Self::RoundTrip,
        Self::RoundTripLoaded,
        Self::Tcp(1),
        Self::Tcp(4),
        Self::Tcp(8),
        Self::TcpBidirectional,
        Self::LosslessUdp(LARGE_PAYLOAD),
        Self::Flood,
        Self::FanOutFlood,
        Self::LosslessUdp(SMALL_PAYLOAD),
    ];

    /// Returns the load's human-readable title.
    pub fn title(self) -> String {
        match self {
            Self::Requests(load) => load.name_and_title().1.to_owned(),
            Self::Idle => "idle".to_owned(),
            Self::RoundTrip => "round trip".to_owned(),
            Self::RoundTripLoaded => "round trip beside TCP 1".to_owned(),
            Self::Tcp(streams) => format!("TCP {streams}"),
            Self::TcpBidirectional => "TCP both".to_owned(),
            Self::LosslessUdp(size) => format!("UDP {size} without loss"),
            Self::Flood => format!("UDP {SMALL_PAYLOAD} flood"),
            Self::FanOutFlood => format!("UDP {SMALL_PAYLOAD} flood to many"),
        }
    }
}

/// The results of one load on one data path in one round.
#[derive(Debug, Clone)]
pub struct Sample {
    /// The load's title.
    pub title: String,
    pub values: Vec<(BenchMetric, f64)>,
    /// The fraction of total CPU capacity, from 0 to 1, that unrelated processes used during the
    /// sample.
    pub background_cpu: f64,
    /// Whether this sample is a retry, because background CPU usage was too high during the first
    /// attempt.
    pub retried: bool,
}

/// The durations and iteration counts of the loads.
#[derive(Debug, Clone)]
pub struct SampleSettings {
    /// The duration of each TCP load in seconds.
    pub stream_seconds: u8,
    /// The duration of each trial in the lossless rate search.
    pub trial_duration: Duration,
    /// The maximum number of trials in a lossless rate search.
    pub max_trials: u32,
    /// The duration of a UDP flood.
    pub flood_duration: Duration,
    /// The number of round trips to measure, excluding warm-up.
    pub round_trips: usize,
    /// The maximum wait for the machine to become idle before a sample. Zero disables both the wait
    /// and retries of noisy samples.
    pub idle_timeout: Duration,
}

impl SampleSettings {
    /// Returns the settings for publishable results.
    pub fn full() -> Self {
        Self {
            stream_seconds: 4,
            trial_duration: Duration::from_millis(600),
            max_trials: 7,
            flood_duration: Duration::from_millis(1500),
            round_trips: 4000,
            idle_timeout: Duration::from_secs(3),
        }
    }

    /// Returns the settings for a quick smoke test.
    pub fn quick() -> Self {
        Self {
            stream_seconds: 1,
            trial_duration: Duration::from_millis(300),
            max_trials: 4,
            flood_duration: Duration::from_millis(400),
            round_trips: 500,
            idle_timeout: Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_rounded_and_have_commas() {
        assert_eq!(BenchMetric::Flood.format_value(1_234_567.0), "1,234,600");
        assert_eq!(BenchMetric::Flood.format_value(96_049.0), "96,000");
        assert_eq!(BenchMetric::Flood.format_value(54.3), "54");
        assert_eq!(BenchMetric::TcpOneStream.format_value(8.844), "8.84");
    }

    #[test]
    fn metric_names_are_unique() {
        let mut names: Vec<_> = BenchMetric::all().map(BenchMetric::name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), BenchMetric::all().count());
    }
}
