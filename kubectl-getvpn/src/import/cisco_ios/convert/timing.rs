//! Converts key lifetimes, rekey lead time and retransmission settings, adjusting them to be
//! mutually consistent.

use crate::import::cisco_ios::device::{Device, SaIpsecBlock, SaLifetimes, ServerLocalBlock};
use crate::import::cisco_ios::note::{ImportNotes, Severity};

/// The allowed range of a setting, as (display name, minimum, maximum).
type SettingLimits = (&'static str, i64, i64);

const TEK_LIFETIME_LIMITS: SettingLimits = ("the traffic key lifetime", 120, 86_400);
const KEK_LIFETIME_LIMITS: SettingLimits = ("the KEK lifetime", 300, 86_400);
const KILOBYTE_LIFETIME_LIMITS: SettingLimits = ("the kilobyte lifetime", 2_560, 4_294_967_295);
const RETRANSMIT_INTERVAL_LIMITS: SettingLimits = ("the retransmission interval", 10, 60);
const RETRANSMIT_ATTEMPT_LIMITS: SettingLimits = ("the retransmission count", 0, 10);
const MIN_REKEY_LEAD_TIME_SECONDS: i64 = 10;
/// Default of `rekey.leadTimeSeconds`. A new key is sent at least this long before the old key
/// expires.
const DEFAULT_REKEY_LEAD_TIME_SECONDS: i64 = 120;
const DEFAULT_TEK_LIFETIME_SECONDS: i64 = 3_600;
const DEFAULT_KEK_LIFETIME_SECONDS: i64 = 86_400;

/// The converted lifetime and rekey timing settings of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimingSettings {
    /// Value of `traffic.lifetimeSeconds`, if configured.
    pub(super) traffic_seconds: Option<i64>,
    /// Value of `traffic.lifetimeKilobytes`, if configured.
    pub(super) traffic_kilobytes: Option<i64>,
    /// Value of `rekey.kekLifetimeSeconds`, or `None` for the default.
    pub(super) kek_seconds: Option<i64>,
    /// Value of `rekey.leadTimeSeconds`. Set only if a short traffic key lifetime requires a value
    /// below the default.
    pub(super) lead_seconds: Option<i64>,
    /// Rekey retransmission count and interval in seconds, or `None` to use the defaults.
    pub(super) retransmit: Option<(i64, i64)>,
}

impl TimingSettings {
    /// Shortens the rekey lead time, if necessary, to fit within the shortest traffic key lifetime.
    ///
    /// The lead time is the interval between sending a new key and the expiry of the old key.
    /// Unless a group distributes future keys in advance, each key lifetime must exceed the sum of
    /// the lead time, the activation delay and the deactivation delay.
    pub(super) fn fit_lead_time_to_key_lifetime(
        mut self,
        device: &Device,
        server: &ServerLocalBlock,
        notes: &mut ImportNotes,
    ) -> Self {
        let traffic = self.traffic_seconds.unwrap_or(DEFAULT_TEK_LIFETIME_SECONDS);
        let sa_lifetimes = server.associations.iter();
        let sa_lifetimes = sa_lifetimes
            .filter_map(|association| resolve_sa_lifetimes(device, association, notes).0);
        let defaults = crds::v1alpha1::Traffic::default();
        let delays = defaults.activation_delay_seconds + defaults.deactivation_delay_seconds;
        let remaining = sa_lifetimes.fold(traffic, i64::min) - i64::from(delays);
        if self.lead_seconds.unwrap_or(DEFAULT_REKEY_LEAD_TIME_SECONDS) >= remaining {
            self.lead_seconds = Some((remaining / 2).max(MIN_REKEY_LEAD_TIME_SECONDS));
        }
        self
    }
}

/// Clamps a setting to its allowed range. Tells the user if the value changed.
fn clamp_and_warn(
    (line, value): (usize, i64),
    limits: SettingLimits,
    source: usize,
    notes: &mut ImportNotes,
) -> i64 {
    let (setting, min, max) = limits;
    let clamped = value.clamp(min, max);
    if clamped != value {
        let message =
            format!("{setting} of {value} becomes {clamped}; the allowed range is {min} to {max}");
        notes.add(source, line, Severity::Changed, message);
    }
    clamped
}

/// Returns the SA lifetimes of an `sa ipsec` block as (seconds, kilobytes). They come from the
/// block's IPsec profile.
pub(super) fn resolve_sa_lifetimes(
    device: &Device,
    association: &SaIpsecBlock,
    notes: &mut ImportNotes,
) -> (Option<i64>, Option<i64>) {
    let name = association.profile.as_ref();
    let profile = name.and_then(|(_, name)| device.ipsec_profiles.get(name));
    let configured = profile.map(|it| it.lifetimes).unwrap_or_default();
    clamp_lifetimes(configured, device.source, notes)
}

/// Clamps the time and volume lifetimes of an SA to their allowed ranges.
fn clamp_lifetimes(
    configured: SaLifetimes,
    source: usize,
    notes: &mut ImportNotes,
) -> (Option<i64>, Option<i64>) {
    let seconds = |it| clamp_and_warn(it, TEK_LIFETIME_LIMITS, source, notes);
    let seconds = configured.seconds.map(seconds);
    let volume = configured.kilobytes.map(|it| clamp_kilobyte_lifetime(it, source, notes));
    (seconds, volume)
}

fn clamp_kilobyte_lifetime(
    (line, value): (usize, Option<i64>),
    source: usize,
    notes: &mut ImportNotes,
) -> i64 {
    match value {
        Some(value) => clamp_and_warn((line, value), KILOBYTE_LIFETIME_LIMITS, source, notes),
        None => {
            let (.., max) = KILOBYTE_LIFETIME_LIMITS;
            let message = format!(
                "the kilobyte lifetime cannot be disabled; the maximum of {max} kilobytes is used"
            );
            notes.add(source, line, Severity::Changed, message);
            max
        }
    }
}

/// Derives a group's timing settings from its key server's configuration.
pub(super) fn convert(
    device: &Device,
    server: &ServerLocalBlock,
    notes: &mut ImportNotes,
) -> TimingSettings {
    let source = device.source;
    let (traffic_seconds, traffic_kilobytes) = clamp_lifetimes(device.lifetimes, source, notes);
    let sa_lifetimes: Vec<Option<i64>> = server
        .associations
        .iter()
        .map(|association| resolve_sa_lifetimes(device, association, notes).0)
        .collect();
    // The KEK lifetime must be at least as long as every TEK lifetime. That includes the group's
    // default TEK lifetime, even if every SA overrides it. If an unused default is too long,
    // shorten the default instead of extending the KEK lifetime.
    let unused = traffic_seconds.is_none()
        && !sa_lifetimes.is_empty()
        && sa_lifetimes.iter().all(Option::is_some);
    let max_sa_lifetime = sa_lifetimes.iter().flatten().copied().max();
    let (kek_line, rekey_seconds) =
        server.rekey_lifetime.unwrap_or((server.line, DEFAULT_KEK_LIFETIME_SECONDS));
    let traffic_seconds = max_sa_lifetime
        .filter(|_| unused && rekey_seconds < DEFAULT_TEK_LIFETIME_SECONDS)
        .or(traffic_seconds);
    let traffic = traffic_seconds.unwrap_or(DEFAULT_TEK_LIFETIME_SECONDS);
    let max_lifetime = max_sa_lifetime.map_or(traffic, |max_lifetime| max_lifetime.max(traffic));
    let mut kek = clamp_and_warn((kek_line, rekey_seconds), KEK_LIFETIME_LIMITS, source, notes);
    if kek < max_lifetime {
        let message = format!(
            "the KEK lifetime is {max_lifetime} s instead of {kek} s: it must not be shorter than any traffic key lifetime"
        );
        notes.add(source, kek_line, Severity::Changed, message);
        kek = max_lifetime;
    }
    let (retransmit_line, period, number) = server.retransmit.unwrap_or((server.line, 10, 2));
    let mut attempts =
        clamp_and_warn((retransmit_line, number), RETRANSMIT_ATTEMPT_LIMITS, source, notes);
    let period =
        clamp_and_warn((retransmit_line, period), RETRANSMIT_INTERVAL_LIMITS, source, notes);
    if MIN_REKEY_LEAD_TIME_SECONDS + attempts * period >= traffic {
        let max_attempts = ((traffic - MIN_REKEY_LEAD_TIME_SECONDS - 1) / period).max(0);
        let message = format!(
            "a rekey is retransmitted {max_attempts} times instead of {attempts}: retransmissions must finish within the traffic key lifetime of {traffic} s"
        );
        notes.add(source, retransmit_line, Severity::Changed, message);
        attempts = max_attempts;
    }
    let remaining = traffic - attempts * period;
    let lead_seconds = (DEFAULT_REKEY_LEAD_TIME_SECONDS >= remaining).then(|| {
        (remaining / 2).clamp(MIN_REKEY_LEAD_TIME_SECONDS, DEFAULT_REKEY_LEAD_TIME_SECONDS)
    });
    let changed = (attempts, period) != (2, 10);
    TimingSettings {
        traffic_seconds,
        traffic_kilobytes,
        kek_seconds: (kek != DEFAULT_KEK_LIFETIME_SECONDS).then_some(kek),
        lead_seconds,
        retransmit: (server.retransmit.is_some() || changed).then_some((attempts, period)),
    }
}
