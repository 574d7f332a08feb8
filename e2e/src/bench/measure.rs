//! Definitions of the benchmark's loads, metrics and samples.

use std::time::Duration;

/// UDP payload sizes of the small and large test datagrams, in bytes. The large size fits every
/// tunnel's MTU.
pub(super) const SMALL: usize = 64;
pub(super) const LARGE: usize = 1344;

const GIGABITS: &str = "Gbit/s";
const PACKETS: &str = "packets/s";
const PROCESSOR: &str = "s per Gbit";
const MEMORY: &str = "MiB";

/// A metric measured for each data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    /// Throughput of one TCP stream.
    TcpOne,
    /// Combined throughput of four TCP streams.
    TcpFour,
    /// Combined throughput of eight TCP streams.
    TcpEight,
    /// Combined throughput of two simultaneous TCP streams, one in each direction.
    TcpBoth,
    /// CPU time of the data path's processes with one TCP stream.
    ProcessorOne,
    /// CPU time of the data path's processes with four TCP streams.
    ProcessorFour,
    /// Highest rate of small datagrams with at most 0.5 % loss.
    SmallWithoutLoss,
    /// Highest rate of large datagrams with at most 0.5 % loss.
    LargeWithoutLoss,
    /// Receive rate during an unpaced flood of small datagrams.
    Flood,
    /// Receive rate during a flood of small datagrams sent round-robin to 1,000 destinations.
    FloodToMany,
    /// Median round-trip time of a small datagram on an idle path.
    RoundTrip,
    /// 99th percentile round-trip time on an idle path.
    RoundTripSlow,
    /// Median round-trip time of a small datagram while one TCP stream is running.
    RoundTripLoaded,
    /// 99th percentile round-trip time while one TCP stream is running.
    RoundTripLoadedSlow,
    /// Resident memory of one endpoint's processes before any load is applied.
    Memory,
    /// Time from starting an endpoint's process to its first packet, with the peer already running.
    FirstPacket,
}

impl Measure {
    /// All metrics, in the order of the results table.
    pub const ALL: [Self; 16] = [
        Self::TcpOne,
        Self::TcpFour,
        Self::TcpEight,
        Self::TcpBoth,
        Self::ProcessorOne,
        Self::ProcessorFour,
        Self::SmallWithoutLoss,
        Self::LargeWithoutLoss,
        Self::Flood,
        Self::FloodToMany,
        Self::RoundTrip,
        Self::RoundTripSlow,
        Self::RoundTripLoaded,
        Self::RoundTripLoadedSlow,
        Self::Memory,
        Self::FirstPacket,
    ];

    /// Returns the metric's key in the JSON report.
    pub fn name(self) -> &'static str {
        match self {
            Self::TcpOne => "tcpOneStream",
            Self::TcpFour => "tcpFourStreams",
            Self::TcpEight => "tcpEightStreams",
            Self::TcpBoth => "tcpBothDirections",
            Self::ProcessorOne => "daemonProcessorOneStream",
            Self::ProcessorFour => "daemonProcessorFourStreams",
            Self::SmallWithoutLoss => "udp64WithoutLoss",
            Self::LargeWithoutLoss => "udp1344WithoutLoss",
            Self::Flood => "udp64Flood",
            Self::FloodToMany => "udp64FloodTo1000",
            Self::RoundTrip => "roundTripMedian",
            Self::RoundTripSlow => "roundTrip99Of100",
            Self::RoundTripLoaded => "roundTripUnderLoadMedian",
            Self::RoundTripLoadedSlow => "roundTripUnderLoad99Of100",
            Self::Memory => "memory",
            Self::FirstPacket => "startToFirstPacket",
        }
    }

    /// Returns the metric's human-readable title.
    pub fn title(self) -> &'static str {
        match self {
            Self::TcpOne => "TCP, one stream",
            Self::TcpFour => "TCP, four streams",
            Self::TcpEight => "TCP, eight streams",
            Self::TcpBoth => "TCP, both directions at once",
            Self::ProcessorOne => "CPU of the daemons, one stream",
            Self::ProcessorFour => "CPU of the daemons, four streams",
            Self::SmallWithoutLoss => "UDP 64 bytes without loss",
            Self::LargeWithoutLoss => "UDP 1344 bytes without loss",
            Self::Flood => "UDP 64 bytes, flood, received",
            Self::FloodToMany => "the same to 1,000 destinations",
            Self::RoundTrip => "round trip at idle, median",
            Self::RoundTripSlow => "round trip at idle, 99 of 100",
            Self::RoundTripLoaded => "round trip beside a stream, median",
            Self::RoundTripLoadedSlow => "round trip beside a stream, 99 of 100",
            Self::Memory => "memory of one end at idle",
            Self::FirstPacket => "start of one end to its first packet",
        }
    }

    pub fn unit(self) -> &'static str {
        match self {
            Self::TcpOne | Self::TcpFour | Self::TcpEight | Self::TcpBoth => GIGABITS,
            Self::ProcessorOne | Self::ProcessorFour => PROCESSOR,
            Self::SmallWithoutLoss | Self::LargeWithoutLoss => PACKETS,
            Self::Flood | Self::FloodToMany => PACKETS,
            Self::RoundTrip | Self::RoundTripSlow => "µs",
            Self::RoundTripLoaded | Self::RoundTripLoadedSlow => "µs",
            Self::Memory => MEMORY,
            Self::FirstPacket => "ms",
        }
    }

    pub fn more_is_better(self) -> bool {
        matches!(self.unit(), GIGABITS | PACKETS)
    }

    /// Formats a value of this metric for display, without the unit.
    pub fn shown(self, value: f64) -> String {
        match self.unit() {
            GIGABITS => format!("{value:.2}"),
            PROCESSOR => format!("{value:.3}"),
            PACKETS => thousands(value),
            MEMORY => format!("{value:.1}"),
            _ => format!("{value:.0}"),
        }
    }
}

/// Formats a packet rate with thousands separators, rounded to the nearest hundred to match the
/// measurement's precision.
fn thousands(value: f64) -> String {
    let rounded = (value / 100.0).round() * 100.0;
    let digits = format!("{rounded:.0}");
    let mut shown = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            shown.push(',');
        }
        shown.push(digit);
    }
    shown
}

/// A traffic pattern applied to a data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// No traffic. Measures the data path before any load is applied.
    Idle,
    /// UDP echo requests, one at a time.
    RoundTrip,
    /// UDP echo requests, one at a time, while one TCP stream is running.
    RoundTripLoaded,
    /// The given number of parallel TCP streams.
    Tcp(u8),
    /// TCP in both directions at once.
    TcpBoth,
    /// A search for the highest lossless UDP rate at the given payload size in bytes.
    WithoutLoss(usize),
    /// Small datagrams sent as fast as possible.
    Flood,
    /// Small datagrams sent as fast as possible, round-robin to 1,000 destinations.
    FloodToMany,
}

impl Load {
    /// All loads, in the order in which they are applied.
    pub const ALL: [Self; 11] = [
        Self::Idle,
        Self::RoundTrip,
        Self::RoundTripLoaded,
        Self::Tcp(1),
        Self::Tcp(4),
        Self::Tcp(8),
        Self::TcpBoth,
        Self::WithoutLoss(LARGE),
        Self::Flood,
        Self::FloodToMany,
        Self::WithoutLoss(SMALL),
    ];

    /// Returns the load's human-readable title.
    pub fn title(self) -> String {
        match self {
            Self::Idle => "idle".to_owned(),
            Self::RoundTrip => "round trip".to_owned(),
            Self::RoundTripLoaded => "round trip beside TCP 1".to_owned(),
            Self::Tcp(streams) => format!("TCP {streams}"),
            Self::TcpBoth => "TCP both".to_owned(),
            Self::WithoutLoss(size) => format!("UDP {size} without loss"),
            Self::Flood => format!("UDP {SMALL} flood"),
            Self::FloodToMany => format!("UDP {SMALL} flood to many"),
        }
    }
}

/// The results of one load on one data path in one round.
#[derive(Debug, Clone)]
pub struct Sample {
    pub load: Load,
    pub values: Vec<(Measure, f64)>,
    /// The fraction of total CPU capacity, from 0 to 1, that unrelated processes used during the
    /// sample.
    pub others: f64,
    /// Whether this sample is a retry, because background CPU usage was too high during the first
    /// attempt.
    pub repeated: bool,
}

/// The durations and iteration counts of the loads.
#[derive(Debug, Clone)]
pub struct Effort {
    /// The duration of each TCP load in seconds.
    pub stream_seconds: u8,
    /// The duration of each trial in the lossless rate search.
    pub trial: Duration,
    /// The maximum number of trials in a lossless rate search.
    pub trials: u32,
    /// The duration of a UDP flood.
    pub flood: Duration,
    /// The number of round trips to measure, excluding warm-up.
    pub round_trips: usize,
    /// The maximum wait for the machine to become idle before a sample. Zero disables both the wait
    /// and retries of noisy samples.
    pub quiet: Duration,
}

impl Effort {
    /// Returns the settings for publishable results.
    pub fn full() -> Self {
        Self {
            stream_seconds: 4,
            trial: Duration::from_millis(600),
            trials: 7,
            flood: Duration::from_millis(1500),
            round_trips: 4000,
            quiet: Duration::from_secs(3),
        }
    }

    /// Returns the settings for a quick smoke test.
    pub fn quick() -> Self {
        Self {
            stream_seconds: 1,
            trial: Duration::from_millis(300),
            trials: 4,
            flood: Duration::from_millis(400),
            round_trips: 500,
            quiet: Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_shown_in_hundreds_with_commas() {
        assert_eq!(Measure::Flood.shown(1_234_567.0), "1,234,600");
        assert_eq!(Measure::Flood.shown(96_049.0), "96,000");
        assert_eq!(Measure::Flood.shown(320.0), "300");
        assert_eq!(Measure::TcpOne.shown(8.844), "8.84");
    }

    #[test]
    fn every_figure_has_a_name_of_its_own() {
        let mut names: Vec<_> = Measure::ALL.iter().map(|it| it.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), Measure::ALL.len());
    }
}
