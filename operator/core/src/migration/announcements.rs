//! Turns a group's flow announcements on and off, one step at a time (ADR 31).

use crds::announcements::AnnouncementSettings;
use crds::announcements::AnnouncementStep::{self, Announcing, Checking, Enforced, Listening};
use crds::member_config::Protocol;
use crds::v1alpha1::GetVpnGroup;

use crate::objects::conditions::ConditionUpdate;
use crate::objects::list_utils::{join_truncated, sorted_unique};
pub use crate::resources::filtering::{current_step, enforces_announcements as is_enforced};

/// Condition type of a group: all members drop the flows that the network has not admitted.
pub const CONDITION_FLOWS_CHECKED: &str = "FlowsChecked";
/// Reason of [`CONDITION_FLOWS_CHECKED`] while policies rely on announcements that the spec lacks.
pub const REASON_STILL_NEEDED: &str = "StillNeeded";

/// Returns the protocols of the spec, or those that it had last.
pub fn allowed_protocols(group: &GetVpnGroup) -> &[String] {
    match (&group.spec.flow_announcements, &group.status) {
        (Some(spec), _) => &spec.allowed_protocols,
        (None, Some(status)) if is_enforced(group) => &status.allowed_protocols,
        (None, _) => &[],
    }
}

/// Returns the settings for the members of `group`.
pub fn build_settings(group: &GetVpnGroup) -> Option<AnnouncementSettings> {
    let may_check = group.spec.flow_announcements.is_some() || is_enforced(group);
    let max_step = if may_check { Checking } else { Announcing };
    let mut settings = AnnouncementSettings::new(current_step(group)?.min(max_step));
    let names = allowed_protocols(group).iter();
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
    /// What would go unfiltered if members stopped checking, with the remedy.
    pub reliance: Option<String>,
}

impl AnnouncementInputs<'_> {
    /// Returns the group's next step, and its condition.
    pub fn advance(&self) -> (Option<AnnouncementStep>, Option<ConditionUpdate>) {
        let step = current_step(self.group);
        if self.group.spec.flow_announcements.is_none() {
            return step.map_or((None, None), |step| self.step_back(step));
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

    /// Receivers check until something else filters. Senders stop when no receiver checks, and
    /// receivers stop listening when no sender announces.
    fn step_back(
        &self,
        step: AnnouncementStep,
    ) -> (Option<AnnouncementStep>, Option<ConditionUpdate>) {
        if let (Enforced, Some(reliance)) = (step, &self.reliance) {
            let message = format!(
                "the group has no `flowAnnouncements`, but members keep checking flows: {reliance}"
            );
            let condition =
                ConditionUpdate::new(CONDITION_FLOWS_CHECKED, true, REASON_STILL_NEEDED, message);
            return (Some(step), Some(condition));
        }
        let behind =
            self.name_members(&|member| member.step.is_none_or(|taken| taken > Some(step)));
        let (next, message) = match (step, behind) {
            (Checking | Enforced, _) => (Announcing, "members stop checking".to_owned()),
            (_, Some(names)) => (step, format!("waiting for {names} to take the step")),
            (Announcing, None) => (Listening, "members stop announcing".to_owned()),
            _ => return (None, None),
        };
        let condition = ConditionUpdate::new(CONDITION_FLOWS_CHECKED, false, "Stopping", message);
        (Some(next), Some(condition))
    }

    fn name_members(&self, matches: &dyn Fn(&Member) -> bool) -> Option<String> {
        let found = self.members.iter().filter(|member| matches(member));
        let names = found.map(|member| format!("`{}`", member.name));
        join_truncated(sorted_unique(names))
    }

    /// Returns the reason and the message that keep the group at `step`.
    fn find_blocker(&self, step: Option<AnnouncementStep>) -> Option<(&'static str, String)> {
        if self.has_address_rules {
            let message = "only members on the roster can announce flows; give each Permit rule for unicast `between: Members`";
            return Some(("AddressRules", message.to_owned()));
        }
        if let Some(pods) = self.name_members(&|member| member.has_other_groups) {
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
            self.name_members(&is_behind)?
        );
        Some(("MembersBehind", message))
    }
}
