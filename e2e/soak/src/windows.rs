//! The windows in which the manual lets protected traffic fail.

const PAGE: &str = include_str!("../../../docs/explanation/outages.md");

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Window {
    MemberKilled,
    MemberHung,
    ContainerRestarted,
    FirewallOpened,
    PodReplaced,
    SkippedMember,
    NodeBooted,
    SidecarsChanged,
    Failover,
}

impl Window {
    pub(crate) fn seconds(self) -> f64 {
        let row = match self {
            Self::MemberKilled => "| a node agent's member is killed",
            Self::MemberHung => "| a node agent's member hangs",
            Self::ContainerRestarted => "| the kubelet restarts",
            Self::FirewallOpened => "| a pod's firewall stops",
            Self::PodReplaced => "| a pod is lost or replaced",
            Self::SkippedMember => "| a member reconnects",
            Self::NodeBooted => "| a node boots",
            Self::SidecarsChanged => "| `protect` or `unprotect` restarts",
            Self::Failover => "| the operator, a key server or the API server fails over",
        };
        let line = PAGE.lines().find(|line| line.starts_with(row));
        let seconds =
            line.and_then(|line| line.split('|').nth(2)?.trim().strip_suffix(" s")?.parse().ok());
        seconds.unwrap_or_else(|| panic!("the manual states no window in a row `{row}`"))
    }
}

/// Returns whether the manual names `alert` as one that reports an outage.
pub(crate) fn reports_outages(alert: &str) -> bool {
    PAGE.contains(&format!("`{alert}`"))
}
