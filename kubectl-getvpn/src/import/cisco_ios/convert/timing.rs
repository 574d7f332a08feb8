//! Converts key lifetimes, rekey lead time and retransmission settings, adjusting them to be
//! mutually consistent.

use crate::import::cisco_ios::device::{Association, Device, Lifetimes, Server};
use crate::import::cisco_ios::note::{Notes, Weight};

/// A setting's description for notes, and its minimum and maximum values.
type Limits = (&'static str, i64, i64);

const TRAFFIC_SECONDS: Limits = ("the traffic key lifetime", 120, 86_400);
const KEK_SECONDS: Limits = ("the KEK lifetime", 300, 86_400);
const KILOBYTES: Limits = ("the kilobyte lifetime", 2_560, 4_294_967_295);
const PERIOD_SECONDS: Limits = ("the retransmission interval", 10, 60);
const ATTEMPTS: Limits = ("the retransmission count", 0, 10);
const SHORTEST_LEAD: i64 = 10;
/// Defaults that apply when the corresponding fields are unset.
const DEFAULT_LEAD: i64 = 120;
const DEFAULT_TRAFFIC: i64 = 3_600;
const DEFAULT_KEK: i64 = 86_400;

/// The converted lifetime and rekey timing settings of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Timing {
    /// Value of `traffic.lifetimeSeconds`, if configured.
    pub(super) traffic_seconds: Option<i64>,
    /// Value of `traffic.lifetimeKilobytes`, if configured.
    pub(super) traffic_kilobytes: Option<i64>,
    /// Value of `rekey.kekLifetimeSeconds`, or `None` for the default.
    pub(super) kek_seconds: Option<i64>,
    /// Value of `rekey.leadTimeSeconds`, if the default is too long for the traffic key lifetime.
    pub(super) lead_seconds: Option<i64>,
    /// Attempts and period for `rekey.retransmit`, if configured or adjusted.
    pub(super) retransmit: Option<(i64, i64)>,
}

impl Timing {
    /// Adjusts the lead time for a group without pre-staged keys. The lead time plus the activation
    /// and deactivation delays must fit within the shortest traffic key lifetime.
    pub(super) fn without_prestaged_keys(
        mut self,
        device: &Device,
        server: &Server,
        notes: &mut Notes,
    ) -> Self {
        let traffic = self.traffic_seconds.unwrap_or(DEFAULT_TRAFFIC);
        let own = server.associations.iter();
        let own = own.filter_map(|association| of_association(device, association, notes).0);
        let defaults = crds::v1alpha1::Traffic::default();
        let delays = defaults.activation_delay_seconds + defaults.deactivation_delay_seconds;
        let left = own.fold(traffic, i64::min) - i64::from(delays);
        if self.lead_seconds.unwrap_or(DEFAULT_LEAD) >= left {
            self.lead_seconds = Some((left / 2).max(SHORTEST_LEAD));
        }
        self
    }
}

/// Clamps a value to its limits, and adds a note if the value changed.
fn limited((line, value): (usize, i64), limits: Limits, source: usize, notes: &mut Notes) -> i64 {
    let (what, least, most) = limits;
    let within = value.clamp(least, most);
    if within != value {
        let message =
            format!("{what} of {value} becomes {within}; the allowed range is {least} to {most}");
        notes.add(source, line, Weight::Changed, message);
    }
    within
}

/// Returns the lifetimes in seconds and kilobytes that the IPsec profile of an `sa ipsec` block
/// sets.
pub(super) fn of_association(
    device: &Device,
    association: &Association,
    notes: &mut Notes,
) -> (Option<i64>, Option<i64>) {
    let name = association.profile.as_ref();
    let profile = name.and_then(|(_, name)| device.ipsec_profiles.get(name));
    let written = profile.map(|it| it.lifetimes).unwrap_or_default();
    lifetimes(written, device.source, notes)
}

/// Clamps the lifetimes in seconds and kilobytes to their limits.
fn lifetimes(written: Lifetimes, source: usize, notes: &mut Notes) -> (Option<i64>, Option<i64>) {
    let seconds = |it| limited(it, TRAFFIC_SECONDS, source, notes);
    let seconds = written.seconds.map(seconds);
    let volume = written.kilobytes.map(|it| kilobytes(it, source, notes));
    (seconds, volume)
}

fn kilobytes((line, value): (usize, Option<i64>), source: usize, notes: &mut Notes) -> i64 {
    match value {
        Some(value) => limited((line, value), KILOBYTES, source, notes),
        None => {
            let (.., most) = KILOBYTES;
            let message = format!(
                "the kilobyte lifetime cannot be disabled; the maximum of {most} kilobytes is used"
            );
            notes.add(source, line, Weight::Changed, message);
            most
        }
    }
}

/// Derives a group's timing settings from its key server's configuration.
pub(super) fn decide(device: &Device, server: &Server, notes: &mut Notes) -> Timing {
    let source = device.source;
    let (traffic_seconds, traffic_kilobytes) = lifetimes(device.lifetimes, source, notes);
    let own: Vec<Option<i64>> = server
        .associations
        .iter()
        .map(|association| of_association(device, association, notes).0)
        .collect();
    // If every SA sets its own lifetime, the unused group default must not force a longer KEK
    // lifetime.
    let unused = traffic_seconds.is_none() && !own.is_empty() && own.iter().all(Option::is_some);
    let longest_own = own.iter().flatten().copied().max();
    let (kek_line, rekey_seconds) = server.rekey_lifetime.unwrap_or((server.line, DEFAULT_KEK));
    let traffic_seconds = longest_own
        .filter(|_| unused && rekey_seconds < DEFAULT_TRAFFIC)
        .or(traffic_seconds);
    let traffic = traffic_seconds.unwrap_or(DEFAULT_TRAFFIC);
    let longest = longest_own.map_or(traffic, |longest| longest.max(traffic));
    let mut kek = limited((kek_line, rekey_seconds), KEK_SECONDS, source, notes);
    if kek < longest {
        let message = format!(
            "the KEK lifetime is {longest} s instead of {kek} s: it must not be shorter than any traffic key lifetime"
        );
        notes.add(source, kek_line, Weight::Changed, message);
        kek = longest;
    }
    let (retransmit_line, period, number) = server.retransmit.unwrap_or((server.line, 10, 2));
    let mut attempts = limited((retransmit_line, number), ATTEMPTS, source, notes);
    let period = limited((retransmit_line, period), PERIOD_SECONDS, source, notes);
    if SHORTEST_LEAD + attempts * period >= traffic {
        let fitting = ((traffic - SHORTEST_LEAD - 1) / period).max(0);
        let message = format!(
            "a rekey is retransmitted {fitting} times instead of {attempts}: retransmissions must finish within the traffic key lifetime of {traffic} s"
        );
        notes.add(source, retransmit_line, Weight::Changed, message);
        attempts = fitting;
    }
    let left = traffic - attempts * period;
    let lead_seconds =
        (DEFAULT_LEAD >= left).then(|| (left / 2).clamp(SHORTEST_LEAD, DEFAULT_LEAD));
    let changed = (attempts, period) != (2, 10);
    Timing {
        traffic_seconds,
        traffic_kilobytes,
        kek_seconds: (kek != DEFAULT_KEK).then_some(kek),
        lead_seconds,
        retransmit: (server.retransmit.is_some() || changed).then_some((attempts, period)),
    }
}
