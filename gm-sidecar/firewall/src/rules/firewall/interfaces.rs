//! Matches packets by their interface: the data path's, a protected one, or another.

use crds::feed::FlowDirection::{self, Inbound, Outbound};

use super::Firewall;
use crate::layout::Tag;
use crate::nft::fields::{IIFNAME, OIFNAME};
use crate::nft::{Expr, Rule, Statement, Value};
use crate::rule;

impl Firewall {
    fn tunnel_matches(&self, direction: FlowDirection) -> (Expr, Option<Tag>) {
        let (interface, tag) = match direction {
            Inbound => (IIFNAME, Tag::DECRYPTED),
            Outbound => (OIFNAME, Tag::REDIRECTED),
        };
        (interface, self.redirect.is_some().then_some(tag))
    }

    /// Returns the rules that apply `action` to packets from or to the data path.
    pub(in crate::rules) fn if_tunneled(
        &self,
        direction: FlowDirection,
        action: &Statement,
    ) -> Vec<Rule> {
        let (interface, tag) = self.tunnel_matches(direction);
        let conditions = [interface.is(&*self.device)].into_iter().chain(tag.map(Tag::matches));
        conditions.map(|condition| rule![condition, action.clone()]).collect()
    }

    /// Returns the conditions for all other packets.
    pub(in crate::rules) fn not_tunneled(&self, direction: FlowDirection) -> Rule {
        let (interface, tag) = self.tunnel_matches(direction);
        rule![interface.is_not(&*self.device), tag.map(Tag::is_absent)]
    }

    /// Matches packets whose `interface`, [`IIFNAME`] or [`OIFNAME`], is a protected one.
    pub(super) fn is_protected(&self, interface: Expr) -> Statement {
        if self.interfaces.is_empty() {
            interface.is_not(Value::list(["lo", &self.device]))
        } else {
            interface.is(Value::list(self.protected_interfaces()))
        }
    }

    pub(super) fn is_unprotected(&self, interface: Expr) -> Statement {
        if self.interfaces.is_empty() {
            interface.is(Value::list(["lo", &self.device]))
        } else {
            interface.is_not(Value::list(self.protected_interfaces()))
        }
    }
}
