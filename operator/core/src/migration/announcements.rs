//! Turns a group's flow announcements on and off, one step at a time (ADR 31).

use crds::announcements::AnnouncementSettings;
use crds::announcements::AnnouncementStep::{self, Announcing, Checking, Enforced, Listening};
use crds::member_config::Protocol;
use crds::v1alpha1::GetVpnGroup;

use crate::objects::conditions::ConditionUpdate;
use crate::objects::list_utils::{join_truncated, sorted_unique};
pub use crate::pods::network_policies::transport::enforces_announcements as is_enforced;

/// Condition type of a group: all members drop the flows that the network has not admitted.
pub const CONDITION_FLOWS_CHECKED: &str = "FlowsChecked";

pub fn current_step(group: &GetVpnGroup) -> Option<AnnouncementStep> {
    group.status.as_ref()?.flow_announcements
}

/// Returns the settings for the members of `group`.
pub fn build_settings(group: &GetVpnGroup) -> Option<AnnouncementSettings> {
    let step = current_step(group)?;
    let Some(spec) = &group.spec.flow_announcements else {
        return Some(AnnouncementSettings::new(step.min(Announcing)));
    };
    let mut settings = AnnouncementSettings::new(step.min(Checking));
    let names = spec.allowed_protocols.iter();
    settings.allowed_protocols = names.filter_map(|name| Protocol::number(name)).collect();
    Some(settings)
}

/// A running pod or a host of the group, or a linked site.
pub struct Member {
    pub name: String,
    /// `None` without a report.
    pub step: Option<Option<AnnouncementStep>>,
    pub has_other_groups: bool,
}

pub struct AnnouncementInputs<'a> {
    pub group: &'a GetVpnGroup,
    pub members: Vec<Member>,
    /// Whether the group also encrypts unicast with peers that are not on its roster.
    pub has_address_rules: bool,
}

impl AnnouncementInputs<'_> {
    /// Returns the group's next step, and its condition.
    pub fn advance(&self) -> (Option<AnnouncementStep>, Option<ConditionUpdate>) {
        let step = current_step(self.group);
        if self.group.spec.flow_announcements.is_none() {
            return (step.and_then(|step| self.step_back(step)), None);
        }
        let blocker = self.find_blocker(step);
        let next = match step {
            _ if blocker.is_some() => step,
            None => Some(Listening),
            Some(Listening) => Some(Announcing),
            Some(Announcing) => Some(Checking),
            Some(_) => Some(Enforced),
        };
        let is_enforced = blocker.is_none() && next == Some(Enforced);
        let (reason, message) = match blocker {
            Some(blocker) => blocker,
            None if is_enforced => (
                "Enforced",
                "the network's policies decide about the flows between members".to_owned(),
            ),
            None => ("Starting", "members take the next step".to_owned()),
        };
        let condition = ConditionUpdate::new(CONDITION_FLOWS_CHECKED, is_enforced, reason, message);
        (next, Some(condition))
    }

    /// Senders stop when no receiver checks, and receivers stop listening when no sender announces.
    fn step_back(&self, step: AnnouncementStep) -> Option<AnnouncementStep> {
        let has_followed = |member: &Member| member.step.is_some_and(|taken| taken <= Some(step));
        match step {
            _ if step > Announcing => Some(Announcing),
            _ if !self.members.iter().all(has_followed) => Some(step),
            Announcing => Some(Listening),
            _ => None,
        }
    }

    /// Returns the reason and the message that keep the group at `step`.
    fn find_blocker(&self, step: Option<AnnouncementStep>) -> Option<(&'static str, String)> {
        let name = |matches: &dyn Fn(&Member) -> bool| {
            let found = self.members.iter().filter(|member| matches(member));
            join_truncated(sorted_unique(
                found.map(|member| format!("`{}`", member.name)),
            ))
        };
        if self.has_address_rules {
            let message = "only members on the roster can announce flows; give each Permit rule for unicast `between: Members`";
            return Some(("AddressRules", message.to_owned()));
        }
        if let Some(pods) = name(&|member| member.has_other_groups) {
            let message =
                format!("a pod that announces flows can be in only one group, unlike {pods}");
            return Some(("SeveralGroups", message));
        }
        let required = Some(step?.min(Checking));
        // A new member starts at the group's step, so one that has yet to report undoes nothing.
        let is_behind = |member: &Member| match member.step {
            Some(taken) => taken < required,
            None => step != Some(Enforced),
        };
        let message = format!(
            "waiting for {}; if that lasts, upgrade these members, and restart the pods that have a sidecar",
            name(&is_behind)?
        );
        Some(("MembersBehind", message))
    }
}
