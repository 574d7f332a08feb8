//! The reasons for which a member's rules drop packets.

use crds::feed::FlowDirection::{self, Inbound, Outbound};

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = ($label:literal, $direction:ident),)*) => {
        /// Why a rule drops a packet. `docs/reference/drops.md` explains the labels to users.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Reason {
            $($(#[$doc])* $name,)*
        }

        impl Reason {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name of the counter, which is also the label in metrics and status.
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            pub const fn direction(self) -> FlowDirection {
                match self { $(Self::$name => $direction,)* }
            }
        }
    };
}

reasons! {
    ClosedOutbound = ("closed_outbound", Outbound),
    ClosedInbound = ("closed_inbound", Inbound),
    ClearOutbound = ("clear_outbound", Outbound),
    ClearInbound = ("clear_inbound", Inbound),
    RoutingLoop = ("routing_loop", Outbound),
    UndeclaredSource = ("undeclared_source", Outbound),
    NetworkPolicyIngress = ("network_policy_ingress", Inbound),
    NetworkPolicyEgress = ("network_policy_egress", Outbound),
    NotAnnounced = ("not_announced", Inbound),
    ProtocolNotAllowed = ("protocol_not_allowed", Inbound),
    Outsider = ("outsider", Inbound),
    PlaintextForbidden = ("plaintext_forbidden", Outbound),
    ReservedPortOutbound = ("reserved_port_outbound", Outbound),
    ReservedPortInbound = ("reserved_port_inbound", Inbound),
    PacketSocket = ("packet_socket", Outbound),
    UntranslatedService = ("untranslated_service", Outbound),
    BlockedService = ("blocked_service", Outbound),
    UnknownService = ("unknown_service", Outbound),
    NoEndpoints = ("no_endpoints", Outbound),
    StrayResponse = ("stray_response", Inbound),
    ConnectionReset = ("connection_reset", Outbound),
    ConnectionPaused = ("connection_paused", Outbound),
    /// Not a loss: a hello has done its job once the kernel has seen it.
    Hello = ("hello", Inbound),
    /// Not a loss either.
    Announcement = ("announcement", Inbound),
}

/// The labels that status and metrics list together with those of the data path.
pub const NETWORK_POLICY_REASONS: [&str; 4] = [
    Reason::NotAnnounced.label(),
    Reason::ProtocolNotAllowed.label(),
    Reason::NetworkPolicyIngress.label(),
    Reason::NetworkPolicyEgress.label(),
];

impl Reason {
    pub fn from_label(label: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|reason| reason.label() == label)
    }

    /// Returns whether the packets were meant for the kernel, so that nothing is lost.
    pub fn is_consumed(self) -> bool {
        matches!(self, Self::Hello | Self::Announcement)
    }
}
