//! Remembers what speaks against the verdict "yes". All times are Unix seconds.

use crds::feed::Treatment;
use crds::v1alpha1::{Edge, Evidence, Finding, PeerKind, Relation};

use super::{MAX_DATING_ERROR_SECONDS, to_time};

/// The findings of one GroupMember. Unlike its edges, they outlast a change of leader.
#[derive(Debug, Default)]
pub(super) struct Findings {
    since: i64,
    /// Whether all selected pods have ever been members at once.
    was_covered: bool,
    left_out: Vec<Finding>,
    plaintext: Vec<Finding>,
    /// The workloads with exempt traffic whose peers did not fit into a table.
    overflows: Vec<Finding>,
}

impl Findings {
    /// Adds what another leader has written.
    pub(super) fn restore(&mut self, evidence: &Evidence) {
        self.was_covered = true;
        for (list, stored) in
            [(&mut self.left_out, &evidence.left_out), (&mut self.plaintext, &evidence.plaintext)]
        {
            for finding in stored {
                insert(list, finding.clone());
            }
        }
        self.forget_before(evidence.since_time.0.as_second());
    }

    pub(super) fn since(&self) -> i64 {
        self.since
    }

    pub(super) fn plaintext(&self) -> &[Finding] {
        &self.plaintext
    }

    pub(super) fn forget_before(&mut self, start: i64) {
        self.since = self.since.max(start);
        for list in [&mut self.left_out, &mut self.plaintext, &mut self.overflows] {
            list.retain(|finding| finding.last_time.0.as_second() >= self.since);
        }
    }

    /// Records an edge whose last packet was `seen` at that time. Returns whether a list has grown.
    pub(super) fn add(&mut self, edge: &Edge, seen: i64) -> bool {
        let list = match (edge.relation, edge.peer_kind, edge.treatment) {
            _ if seen < self.since => return false,
            (Some(Relation::InScope), ..) => &mut self.plaintext,
            (_, PeerKind::Overflow, Treatment::Exception) => &mut self.overflows,
            _ => return false,
        };
        let mut finding = Finding::new(&edge.workload, to_time(seen));
        finding.peer.clone_from(&edge.peer);
        finding.treatment = Some(edge.treatment);
        finding.exception.clone_from(&edge.exception);
        insert(list, finding)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.left_out.is_empty() && self.plaintext.is_empty() && self.overflows.is_empty()
    }

    /// Records the selected pods that run without a member now. The period starts when there is none
    /// for the first time, because pods that ran before their GroupMember need time to join.
    pub(super) fn add_left_out(&mut self, pods: &[&str], now: i64) {
        if pods.is_empty() && !(self.was_covered || self.left_out.is_empty()) {
            self.forget_before(now + MAX_DATING_ERROR_SECONDS);
        }
        self.was_covered |= pods.is_empty();
        for name in pods.iter().take(Evidence::MAX_LIST_LEN) {
            insert(&mut self.left_out, Finding::new(*name, to_time(now.max(self.since))));
        }
    }

    /// `missing` has the name of each member whose counts are missing, and when it last ran.
    pub(super) fn build_evidence(&self, missing: Vec<(String, i64)>, until: i64) -> Evidence {
        let missing = missing.into_iter().map(|(name, time)| Finding::new(name, to_time(time)));
        let mut evidence = Evidence::new(to_time(self.since), to_time(until));
        evidence.left_out.clone_from(&self.left_out);
        evidence.plaintext.clone_from(&self.plaintext);
        evidence.missing =
            missing.chain(self.overflows.iter().cloned()).take(Evidence::MAX_LIST_LEN).collect();
        evidence
    }
}

/// Keeps the latest findings. Returns whether the list has grown.
fn insert(list: &mut Vec<Finding>, new: Finding) -> bool {
    let is_same = |old: &Finding| {
        (&old.name, &old.peer, old.treatment, &old.exception)
            == (&new.name, &new.peer, new.treatment, &new.exception)
    };
    let oldest = (0..list.len()).min_by_key(|index| &list[*index].last_time);
    let is_full = list.len() >= Evidence::MAX_LIST_LEN;
    let Some(index) = list.iter().position(is_same).or(oldest.filter(|_| is_full)) else {
        list.push(new);
        return true;
    };
    if list[index].last_time < new.last_time {
        list[index] = new;
    }
    false
}
