//! Derives when a member uses each key of a chain (RFC 9838 §2.4.1.4, §4.4.3.1.1).
//!
//! A key receives at once, and sends from its activation until a newer key starts. It still
//! receives for the deactivation delay after the group has switched. A key without a successor is
//! used until it expires.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

/// What the key server last announced for a key. Only a correction of the clock changes it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Announced {
    pub(super) activates: Instant,
    pub(super) expires: Instant,
    /// If `false`, SAs can coexist, for example one for each sender. Each then receives until it
    /// expires or is deleted (RFC 9838 §2.6).
    pub(super) replaceable: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KeyTimes {
    pub(super) announced: Announced,
    /// An earlier announcement's activation that has passed. Messages carry no times in the past.
    pub(super) active_since: Option<Instant>,
    /// Time from which this member sends with the key, even if the group does not yet.
    pub(super) early_start: Option<Instant>,
    /// Time from which the key only receives.
    pub(super) retired: Option<Instant>,
    pub(super) deleted: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Deadlines {
    pub(super) start_sending: Instant,
    pub(super) stop_sending: Instant,
    pub(super) delete: Instant,
}

impl KeyTimes {
    pub(super) fn new(announced: Announced) -> Self {
        Self { announced, active_since: None, early_start: None, retired: None, deleted: None }
    }

    /// Returns the time at which the group switches to the key.
    pub(super) fn activation(&self) -> Instant {
        self.active_since.unwrap_or(self.announced.activates)
    }

    /// Returns the time at which this member switches to the key.
    pub(super) fn start(&self) -> Instant {
        earlier(self.activation(), self.early_start)
    }

    pub(super) fn will_start(&self) -> bool {
        self.retired.is_none() && self.deleted.is_none_or(|at| self.start() < at)
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.retired.is_some() || self.deleted.is_some()
    }

    pub(super) fn delete_by(&mut self, at: Instant) {
        self.deleted = Some(earlier(at, self.deleted));
    }
}

impl Deadlines {
    pub(super) fn is_sending(&self, now: Instant) -> bool {
        (self.start_sending..self.stop_sending).contains(&now)
    }
}

pub(super) fn schedule<'a>(
    newest_first: impl Iterator<Item = &'a KeyTimes>,
    deactivation_delay: Option<Duration>,
) -> impl Iterator<Item = Deadlines> {
    // The first switch to any newer key, by the group and by this member.
    let mut group_switch = None::<Instant>;
    let mut own_switch = None;
    newest_first.map(move |key| {
        let delay = deactivation_delay.filter(|_| key.announced.replaceable);
        let replaced = group_switch.zip(delay).map(|(at, delay)| at + delay);
        let delete = earlier(earlier(key.announced.expires, key.deleted), replaced);
        let stop_sending = earlier(earlier(delete, key.retired), own_switch);
        if key.will_start() {
            group_switch = Some(earlier(key.activation(), group_switch));
            own_switch = Some(earlier(key.start(), own_switch));
        }
        Deadlines { start_sending: key.start(), stop_sending, delete }
    })
}

fn earlier(at: Instant, other: Option<Instant>) -> Instant {
    other.map_or(at, |other| other.min(at))
}
