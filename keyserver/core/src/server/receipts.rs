//! What the primary knows that a group's members have received. A rekey omits that.

use std::collections::BTreeSet;

use crds_base::policy::RekeyTransport;

use crate::state::command::RekeyReason;
use crate::state::group::Group;
use crate::state::sent_rekeys::SentRekey;

#[derive(Debug, Default)]
pub(super) struct Receipts {
    all_have_keys: bool,
    /// Registration IDs of the members that may lack the active access list, or `None` if unknown.
    missing_access_list: Option<BTreeSet<u64>>,
    /// Sequence number of the first rekey that used the current access list.
    access_list_first_rekey: u64,
}

impl Receipts {
    /// Returns what a new primary knows: nothing, unless the group was never rekeyed.
    pub(super) fn after_election(group: &Group) -> Self {
        let last = group.sent.last();
        Self {
            all_have_keys: last.is_none(),
            missing_access_list: last.is_none().then(BTreeSet::new),
            access_list_first_rekey: last.map_or(0, |sent| sent.number),
        }
    }

    pub(super) fn all_have_keys(&self) -> bool {
        self.all_have_keys
    }

    pub(super) fn all_have_access_list(&self, group: &Group) -> bool {
        let missing = self.missing_access_list.as_ref();
        missing.is_some_and(|ids| ids.iter().all(|id| group.members.get(*id).is_none()))
    }

    pub(super) fn handle_commit(&mut self, sent: &SentRekey, changes_policy: bool) {
        self.all_have_keys &= sent.delivered || !carries_traffic_keys(sent);
        if changes_policy {
            (self.missing_access_list, self.access_list_first_rekey) = (None, sent.number);
        }
    }

    /// `is_idle` means that no other rekey is being delivered.
    pub(super) fn handle_delivery(
        &mut self,
        group: &Group,
        sent: &SentRekey,
        unacknowledged: &[u64],
        is_idle: bool,
    ) {
        // Members do not acknowledge multicast rekeys.
        if !carries_traffic_keys(sent) || sent.transport != RekeyTransport::Unicast {
            return;
        }
        let mute = group.members.iter().filter(|it| sent.has_recipient(it) && !it.acknowledges);
        let mut missing: BTreeSet<_> = mute.map(|it| it.registration_id).collect();
        // A member that is no longer registered gets everything if it registers again.
        missing.extend(unacknowledged.iter().filter(|id| group.members.get(**id).is_some()));
        if group.sent.last().is_some_and(|it| it.number == sent.number) {
            self.all_have_keys = is_idle && missing.is_empty();
        }
        // A rekey omits the list only if all members have it, so any acknowledgement proves it.
        if sent.number >= self.access_list_first_rekey {
            missing.retain(|id| self.missing_access_list.as_ref().is_none_or(|it| it.contains(id)));
            self.missing_access_list = Some(missing);
        }
    }
}

fn carries_traffic_keys(sent: &SentRekey) -> bool {
    !matches!(sent.reason, RekeyReason::KeyEncryptionKey | RekeyReason::Eviction)
}
