//! The kinds of traffic in the application.

use std::fmt;

use crate::application::{Node, Tier, Workload};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// A new connection to `web`, which forwards the request to `api`.
    Http,
    /// A new connection to the pool, which writes to the primary.
    Sql,
    /// One open connection to the standby, whose data must be fresh.
    Replica,
    /// A new connection for a write to etcd.
    Etcd,
    /// Datagrams from a few open sockets to `echo`.
    Udp,
    /// The CronJob, which calls `api` and the pool by name.
    Job,
}

impl Kind {
    pub(crate) const ALL: [Self; 6] =
        [Self::Http, Self::Sql, Self::Replica, Self::Etcd, Self::Udp, Self::Job];

    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the workloads that serve the traffic, starting with the one that the client calls.
    pub(crate) fn servers(self) -> &'static [Workload] {
        use Workload::*;
        match self {
            Self::Http => &[Web1, Web2, Api2, Api3],
            Self::Sql => &[Pool, Primary],
            Self::Replica => &[Standby, Primary],
            Self::Etcd => &[Etcd1, Etcd2, Etcd3],
            Self::Udp => &[Echo],
            Self::Job => &[Api2, Api3, Pool, Primary],
        }
    }

    /// Returns the namespaces through which the marked payload travels.
    pub(crate) fn tiers(self) -> &'static [Tier] {
        match self {
            Self::Http | Self::Udp => &[Tier::Front, Tier::Shop],
            Self::Replica | Self::Etcd => &[Tier::Front, Tier::Data],
            Self::Job => &[Tier::Shop, Tier::Data],
            Self::Sql => &Tier::ALL,
        }
    }

    /// Returns the seconds that the application needs to recover once the network works. They
    /// follow from the timeouts in `application.sh`.
    pub(crate) fn recovery(self) -> f64 {
        match self {
            Self::Http | Self::Udp => 0.0,
            Self::Sql | Self::Job => 5.0,
            Self::Etcd => 10.0,
            Self::Replica => 12.0,
        }
    }
}

/// Traffic of one kind from one client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub(crate) kind: Kind,
    /// The client, or `None` for the outsider.
    pub(crate) client: Option<Workload>,
}

impl Flow {
    pub(crate) const JOB: Self = Self { kind: Kind::Job, client: Some(Workload::Job) };

    /// Returns the flows that run all the time.
    pub(crate) fn continuous() -> impl Iterator<Item = Self> {
        let kinds = Kind::ALL.into_iter().filter(|kind| *kind != Kind::Job);
        let clients = [Some(Workload::Client1), Some(Workload::Client2)];
        let members = kinds.flat_map(move |kind| clients.map(|client| Self { kind, client }));
        members.chain([Self { kind: Kind::Http, client: None }])
    }

    pub(crate) fn passes(self, workload: Workload) -> bool {
        self.client == Some(workload) || self.kind.servers().contains(&workload)
    }

    pub(crate) fn passes_node(self, node: Node) -> bool {
        node.workloads().into_iter().any(|workload| self.passes(workload))
    }

    /// Returns whether a failure of `plain` shows that this flow would fail without getvpn.
    pub(crate) fn is_comparable_to(self, plain: Self) -> bool {
        // The job runs too rarely to compare it with its twin alone. It shares the client's node.
        let shares_path =
            plain.client == Some(Workload::Client1) && matches!(plain.kind, Kind::Http | Kind::Sql);
        self == plain || self == Self::JOB && shares_path
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let client = self.client.map_or("the outsider".to_owned(), Workload::name);
        write!(formatter, "{} from {client}", self.kind.name())
    }
}
