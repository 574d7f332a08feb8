//! The loads of the benchmark in pods.

/// A load between pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodLoad {
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) traffic: PodTraffic,
    pub(super) neighbours: Neighbours,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PodTraffic {
    Http {
        connections: u8,
    },
    /// A connection for each request.
    NewConnections,
    Stream,
    Pgbench,
    /// The first request of a new pod, and then requests beside a stream.
    OverLink(LinkQuality),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LinkQuality {
    pub(super) round_trip_ms: u8,
    /// Loss from the client to the server, which is the direction of the stream.
    pub(super) loss_per_mille: u8,
}

/// What the other pods of both nodes do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Neighbours {
    Idle,
    Busy,
    Flooding,
}

impl PodLoad {
    /// All loads, in the order in which they are applied.
    pub const ALL: [Self; 13] = {
        use Neighbours::{Busy, Flooding, Idle};
        use PodTraffic::{Http, NewConnections, Pgbench, Stream};
        let one = Http { connections: 1 };
        let many = Http { connections: 64 };
        [
            Self::new("idleHttp1", "idle, 1 connection", one, Idle),
            Self::new("idleHttp64", "idle, 64 connections", many, Idle),
            Self::new("idleConnect", "idle, new connections", NewConnections, Idle),
            Self::new("idleStream", "idle, one stream", Stream, Idle),
            Self::new("idlePgbench", "idle, pgbench", Pgbench, Idle),
            Self::new("busyHttp1", "busy, 1 connection", one, Busy),
            Self::new("busyHttp64", "busy, 64 connections", many, Busy),
            Self::new("busyStream", "busy, one stream", Stream, Busy),
            Self::new("busyPgbench", "busy, pgbench", Pgbench, Busy),
            Self::new("floodHttp1", "beside a flood, 1 connection", one, Flooding),
            Self::over_link("delay1", "1 ms", 1, 0),
            Self::over_link("delay20", "20 ms", 20, 0),
            Self::over_link("loss", "20 ms and 0.5 % loss", 20, 5),
        ]
    };

    /// Finds a load by its key in the JSON report.
    pub fn parse(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|load| load.name == name);
        found.ok_or_else(|| format!("use one of {}", Self::ALL.map(|load| load.name).join(", ")))
    }

    const fn over_link(
        name: &'static str,
        title: &'static str,
        round_trip_ms: u8,
        loss_per_mille: u8,
    ) -> Self {
        let quality = LinkQuality { round_trip_ms, loss_per_mille };
        Self::new(name, title, PodTraffic::OverLink(quality), Neighbours::Idle)
    }

    const fn new(
        name: &'static str,
        title: &'static str,
        traffic: PodTraffic,
        neighbours: Neighbours,
    ) -> Self {
        Self { name, title, traffic, neighbours }
    }
}
