//! Takes a link up and down in lockstep with the other site.
//!
//! Members lose no packet while the sites are at most one step apart. Each site sees the other late,
//! so it moves only after the other has echoed its latest revision.

use crds::v1alpha1::LinkProgress;
use crds::v1alpha1::MigrationStep::{Bidirectional, InboundOnly, InboundOptional};

/// What the other operator has responded.
#[derive(Clone, Copy, Debug)]
pub enum Peer<'a> {
    Unreachable,
    /// It has no such link.
    Absent,
    Present(&'a LinkProgress),
}

/// What this site has observed at its current step.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    pub is_declared: bool,
    /// Whether the declaration is valid and has `encryption: Required`.
    pub is_required: bool,
    pub is_applied: bool,
    pub is_ready: bool,
}

/// Moves by at most one step. Returns `None` once the link is gone. The caller must store the result
/// only if `own` is still current.
pub fn advance(
    own: &LinkProgress,
    peer: Peer<'_>,
    observed: Observation,
    unix_millis: i64,
) -> Option<LinkProgress> {
    // A lagging replica of the other operator can return an earlier state.
    let peer = match peer {
        Peer::Present(other) if other.revision < own.seen_revision => Peer::Unreachable,
        peer => peer,
    };
    let mut next = own.clone();
    next.is_declared = observed.is_declared;
    next.is_applied |= observed.is_applied || own.step.is_none();
    next.is_ready = observed.is_ready && next.is_applied;
    if let Peer::Present(other) = peer {
        next.seen_revision = other.revision;
    }
    if !next.is_declared && own.step.is_none() {
        return None;
    }
    if observed.is_required {
        next.step = Some(Bidirectional);
    } else if next.is_declared == own.is_declared && own.is_applied {
        next.step = match (own.is_declared, peer) {
            // This site has lost its status, and the other drops its plaintext.
            (true, Peer::Present(other))
                if own.step.is_none() && other.is_declared && other.step > Some(InboundOnly) =>
            {
                other.step
            }
            (true, Peer::Present(other)) if may_step_up(&next, other) => match own.step {
                None => Some(InboundOnly),
                Some(InboundOnly) => Some(InboundOptional),
                Some(_) => Some(Bidirectional),
            },
            (false, peer) if may_step_down(own, peer) => match own.step? {
                InboundOnly => return None,
                InboundOptional => Some(InboundOnly),
                _ => Some(InboundOptional),
            },
            _ => own.step,
        };
    }
    if next.step != own.step {
        (next.is_applied, next.is_ready) = (false, false);
    }
    if (next.step, next.is_declared) != (own.step, own.is_declared) {
        next.revision = unix_millis.max(own.revision + 1);
    }
    Some(next)
}

fn may_step_up(own: &LinkProgress, other: &LinkProgress) -> bool {
    let is_ahead = other.step > own.step && (own.step.is_some() || own.is_ready);
    let is_level = other.step == own.step && own.is_ready && other.is_ready;
    other.seen_revision == own.revision && other.is_declared && (is_ahead || is_level)
}

/// Encryption stops only if both sites have removed the link.
fn may_step_down(own: &LinkProgress, peer: Peer<'_>) -> bool {
    match peer {
        Peer::Unreachable => false,
        Peer::Absent => true,
        Peer::Present(other) => {
            other.seen_revision == own.revision
                && (!other.is_declared || own.step == Some(InboundOnly))
                && (other.step < own.step || (other.step == own.step && other.is_applied))
        }
    }
}
