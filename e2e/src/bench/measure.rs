//! What is measured: loads, the figures that each gives, and the record of one sample.

use std::time::Duration;

/// Octets of UDP payload of the small and the large datagram. The large one fits into every tunnel's MTU.
pub(super) const SMALL: usize = 64;
pub(super) const LARGE: usize = 1344;

const GIGABITS: &str = "Gbit/s";
const PACKETS: &str = "packets/s";
const PROCESSOR: &str = "s per Gbit";
const MEMORY: &str = "MiB";

/// A figure of a data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Measure {
    /// Throughput of one TCP stream.
    TcpOne,
    /// Of four streams together.
    TcpFour,
    /// Of eight streams together.
    TcpEight,
    /// Of one stream in each direction at once, both together.
    TcpBoth,
    /// Processor time of the data path's processes while one stream runs.
    ProcessorOne,
    /// While four streams run.
    ProcessorFour,
    /// Highest rate of small datagrams of which at most 0.5 % are lost.
    SmallWithoutLoss,
    /// The same of large ones.
    LargeWithoutLoss,
    /// Small datagrams received while the sender sends as fast as it can.
    Flood,
    /// The same to a thousand destinations in turn.
    FloodToMany,
    /// Median time of a small datagram there and back on an idle path.
    RoundTrip,
    /// The time that 99 of 100 do not exceed.
    RoundTripSlow,
    /// Median time of a small datagram there and back beside one TCP stream.
    RoundTripLoaded,
    /// The time that 99 of 100 do not exceed beside one TCP stream.
    RoundTripLoadedSlow,
    /// Resident memory of one end's processes that carry no traffic yet.
    Memory,
    /// From the start of an end's process, whose other end runs, to its first packet.
    FirstPacket,
}

impl Measure {
    /// All, in the order of the table.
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

    /// Name in the JSON.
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

    /// What a reader calls it.
    pub fn title(self) -> &'static str {
        match self {
            Self::TcpOne => "TCP, one stream",
            Self::TcpFour => "TCP, four streams",
            Self::TcpEight => "TCP, eight streams",
            Self::TcpBoth => "TCP, both directions at once",
            Self::ProcessorOne => "CPU of the daemons, one stream",
            Self::ProcessorFour => "CPU of the daemons, four streams",
            Self::SmallWithoutLoss => "UDP 64 octets without loss",
            Self::LargeWithoutLoss => "UDP 1344 octets without loss",
            Self::Flood => "UDP 64 octets, flood, received",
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

    /// A value as a reader wants it, without the unit.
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

/// A whole number with a comma before every third digit, rounded to hundreds: the rates are no finer than that.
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

/// One way to load a data path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Nothing: what the data path is like before the first load.
    Idle,
    /// One datagram at a time, there and back.
    RoundTrip,
    /// The same beside one TCP stream.
    RoundTripLoaded,
    /// TCP with this many streams.
    Tcp(u8),
    /// TCP in both directions at once.
    TcpBoth,
    /// The highest rate without loss of datagrams with this payload, in octets.
    WithoutLoss(usize),
    /// Small datagrams as fast as the sender can.
    Flood,
    /// The same to a thousand destinations in turn.
    FloodToMany,
}

impl Load {
    /// All, in the order in which a data path gets them.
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

    /// What a reader calls it.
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

/// What one load of one data path gave in one round.
#[derive(Debug, Clone)]
pub struct Sample {
    pub load: Load,
    pub values: Vec<(Measure, f64)>,
    /// Share of all processors that programs of others took meanwhile: 0 to 1.
    pub others: f64,
    /// Whether this is the second try, because others took too much during the first one.
    pub repeated: bool,
}

/// How long the loads last.
#[derive(Debug, Clone)]
pub struct Effort {
    /// Seconds of each TCP load.
    pub stream_seconds: u8,
    /// Length of one trial of the search for a rate.
    pub trial: Duration,
    /// Most trials of a search.
    pub trials: u32,
    /// Length of a flood.
    pub flood: Duration,
    /// Round trips that count.
    pub round_trips: usize,
    /// How long a quiet machine is waited for before a sample; zero: take it as it is, and repeat nothing.
    pub quiet: Duration,
}

impl Effort {
    /// For figures that count.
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

    /// For a look whether everything works.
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
mod self_tests {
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
