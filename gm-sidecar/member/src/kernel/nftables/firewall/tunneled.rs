//! Matches the packets that come from the data path or go to it.

use crds::feed::FlowDirection::{self, Inbound, Outbound};

use super::Firewall;
use crate::kernel::netfilter::layout::Tag;

impl Firewall {
    fn tunnel_matches(&self, direction: FlowDirection) -> (&'static str, Option<Tag>) {
        let (side, tag) = match direction {
            Inbound => ("iifname", Tag::DECRYPTED),
            Outbound => ("oifname", Tag::REDIRECTED),
        };
        (side, self.redirect.as_ref().map(|_| tag))
    }

    /// Returns the rules that apply `action` to packets from or to the data path.
    pub(in crate::kernel::nftables) fn if_tunneled(
        &self,
        direction: FlowDirection,
        action: &str,
    ) -> String {
        let (side, tag) = self.tunnel_matches(direction);
        let tagged = tag.map(|tag| format!("\n{tag} {action}"));
        format!("{side} \"{}\" {action}{}", self.device, tagged.unwrap_or_default())
    }

    /// Returns the match for all other packets.
    pub(in crate::kernel::nftables) fn not_tunneled(&self, direction: FlowDirection) -> String {
        let (side, tag) = self.tunnel_matches(direction);
        let untagged = tag.map(|tag| format!(" {}", tag.is_absent()));
        format!("{side} != \"{}\"{}", self.device, untagged.unwrap_or_default())
    }
}
