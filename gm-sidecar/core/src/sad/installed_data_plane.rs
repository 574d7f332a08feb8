//! The access list and SAs, compiled into lookup tables for the packet threads.

mod pair_rules;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::sa_counters::CounterStart;
use super::{CounterRegistry, ReplaySaId, SenderCounter, TrafficCounters};
use crate::data_plane::{
    AntiReplaySettings, DataPlane, Direction, Pseudotime, SecurityAssociation,
};
use crate::esp::iv::IvFormat;
use crate::esp::pair_keys::GroupSecret;
use crate::esp::{
    AeadProvider, Algorithm, CipherFactory, Encapsulation, EspLayout, PacketAead, SenderId,
    SequenceNumbering, Spi,
};
use crate::ip::Family;
use crate::ip::flow::Flow;
use crate::spd::{AccessList, Verdict};

/// Minimum MTU of the TUN device. With an MTU below 1280, the kernel disables IPv6 on the device
/// and rejects its IPv6 routes.
///
/// If the path MTU is smaller, the member fragments oversized packets or returns an ICMP error.
const MIN_TUN_MTU: u16 = 1280;

/// The reason that a new set of rules and SAs was rejected. The previous set stays active.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InstallError {
    /// An SA's index into the data plane's group list is out of range.
    #[error("SA {spi} refers to group index {group}, which does not exist")]
    UnknownGroup { spi: Spi, group: usize },
    /// Two SAs of the same group have the same SPI.
    #[error("duplicate SPI {spi} in the group at index {group}")]
    DuplicateSpi { spi: Spi, group: usize },
    /// A Sender-ID does not fit its IV field, or the field width is invalid.
    #[error("SA {spi}: Sender-ID {sender_id:?} does not fit into {bits} bits")]
    SenderId { spi: Spi, sender_id: Option<SenderId>, bits: u8 },
    /// The number of groups exceeds the range of a `u16` index.
    #[error("too many groups: {0} (the maximum is 65535)")]
    TooManyGroups(usize),
}

/// An installed SA with its expanded key and counters.
pub struct InstalledSa {
    pub spi: Spi,
    /// The SA's group, as an index into the data plane's group list.
    pub group: u16,
    /// The number by which rules refer to this SA.
    pub association: u16,
    /// IP version of the inner packets.
    pub family: Family,
    /// First four bytes of the nonce.
    pub salt: [u8; 4],
    /// Layout of the IV, which consists of a Sender-ID and a counter.
    pub iv: IvFormat,
    /// With pair keys, this cipher and `salt` are only for hellos.
    pub aead: Box<dyn PacketAead>,
    pub(super) pairs: Option<(GroupSecret, CipherFactory)>,
    /// This member's Sender-IDs and their IV counters. [`Self::sender_for_queue`] selects one for
    /// each queue. Empty if the member does not send with this SA.
    pub senders: Vec<(SenderId, Arc<SenderCounter>)>,
    pub counters: Arc<TrafficCounters>,
    pub anti_replay: AntiReplaySettings,
    /// The ESP sequence numbering scheme.
    pub numbering: SequenceNumbering,
    /// The lookup key for this SA's replay windows.
    pub windows: ReplaySaId,
    /// Whether packets are sent as ESP-in-UDP or raw ESP.
    pub encapsulation: Encapsulation,
    byte_limit: u64,
    activate_at: Instant,
    stop_sending_at: Instant,
    /// The time at which the key is deleted.
    pub delete_at: Instant,
}

impl InstalledSa {
    fn new(
        sa: &SecurityAssociation,
        group_id: u32,
        registry: &mut CounterRegistry,
        provider: &dyn AeadProvider,
    ) -> Result<Self, InstallError> {
        let error =
            |sender_id| InstallError::SenderId { spi: sa.spi, sender_id, bits: sa.sender_id_bits };
        let iv = IvFormat::new(sa.sender_id_bits).ok_or_else(|| error(None))?;
        if let Some(sender) = sa.sender_ids.iter().find(|sender| !iv.can_encode_sender_id(**sender))
        {
            return Err(error(Some(*sender)));
        }
        let key = provider.fingerprint(&sa.key);
        let has_pair_keys = sa.key.algorithm() == Algorithm::Aes256GcmPairs;
        // Routers and other third parties may expect sequence numbers that start at 1 and never
        // cycle. They cannot join a group with any of these extensions.
        let is_only_for_getvpn = has_pair_keys
            || sa.encapsulation == Encapsulation::Udp
            || sa.anti_replay.time_window.is_some();
        let start = if is_only_for_getvpn { CounterStart::Random } else { CounterStart::One };
        let mut senders: Vec<_> = sa
            .sender_ids
            .iter()
            .map(|&sender| {
                (
                    sender,
                    registry.sender_counter(key, sender, iv, sa.key.sequence_numbering(), start),
                )
            })
            .collect();
        // Both directions of a flow should use the same queue. Peers choose the receive queue from
        // a packet's Sender-ID ([`QueueCount::queue_for_sender`]). Sort the IDs so that each send
        // queue uses the ID that maps to its own index. The IDs are consecutive, so no two map to
        // the same queue.
        let count = senders.len() as u32;
        senders.sort_by_key(|(sender, _)| sender.0 % count);
        let pairs = has_pair_keys
            .then(|| (GroupSecret::new(&sa.key, group_id, sa.spi), provider.pair_cipher_factory()));
        let (aead, salt) = match &pairs {
            Some((secret, new_cipher)) => {
                let key = secret.hello_key();
                (new_cipher(&key), key.salt())
            }
            None => (provider.new_cipher(&sa.key), sa.key.salt()),
        };
        Ok(Self {
            spi: sa.spi,
            group: u16::try_from(sa.group).map_err(|_| InstallError::TooManyGroups(sa.group))?,
            association: sa.association,
            family: sa.family,
            salt,
            iv,
            aead,
            pairs,
            senders,
            counters: registry.traffic_counters(key),
            anti_replay: sa.anti_replay,
            numbering: sa.key.sequence_numbering(),
            windows: ReplaySaId::new(sa.spi, key),
            encapsulation: sa.encapsulation,
            byte_limit: sa.byte_limit.unwrap_or(u64::MAX),
            activate_at: sa.activate_at,
            stop_sending_at: sa.stop_sending_at,
            delete_at: sa.delete_at,
        })
    }

    /// Returns the Sender-ID and IV counter for `queue`, or `None` if this member does not send
    /// with the SA. Falls back to the first Sender-ID if there are more queues than Sender-IDs.
    #[inline]
    pub fn sender_for_queue(&self, queue: usize) -> Option<&(SenderId, Arc<SenderCounter>)> {
        self.senders.get(queue).or_else(|| self.senders.first())
    }

    /// Returns the SA's ESP packet layout.
    pub fn esp_layout(&self) -> EspLayout {
        EspLayout { delay_header: self.anti_replay.time_window.is_some() }
    }

    /// Returns whether the SA can encrypt this many additional bytes without exceeding its volume
    /// limit.
    #[inline]
    pub fn fits_volume_limit(&self, bytes: usize) -> bool {
        let sealed = self.counters.sent_bytes.load(Ordering::Relaxed);
        sealed.saturating_add(bytes as u64) <= self.byte_limit
    }

    /// Returns whether the SA may be used for sending at `now`.
    #[inline]
    pub fn can_encrypt_at(&self, now: Instant) -> bool {
        self.activate_at <= now && now < self.stop_sending_at && now < self.delete_at
    }

    /// Returns whether the SA may be used for receiving at `now`.
    #[inline]
    pub fn can_decrypt_at(&self, now: Instant) -> bool {
        now < self.delete_at
    }
}

struct InstalledGroup {
    group_id: u32,
    direction: Direction,
    pseudotime: Option<Pseudotime>,
}

/// The rules and SAs of all groups, prepared for per-packet lookups. Key schedules are precomputed,
/// rules are flattened, and SAs are sorted.
pub struct InstalledDataPlane {
    generation: u64,
    access_list: AccessList,
    /// Additional access lists that are accepted during a policy change. Each entry holds an index
    /// into `groups` and that group's previous or upcoming list.
    transition_lists: Vec<(u16, AccessList)>,
    groups: Vec<InstalledGroup>,
    by_spi: Vec<InstalledSa>,
    pair_associations: Vec<(usize, u16)>,
    /// Lookup table of the outbound SAs. Each value is an index into `by_spi`.
    ///
    /// Entries are sorted by group, SA number and address family. If all three are equal, the SA
    /// with the latest activation time comes first.
    outbound_sas: Vec<(OutboundSaLookupKey, usize)>,
    link_mtu: u16,
    inner_mtu: u16,
}

type OutboundSaLookupKey = (u16, u16, Family);

impl InstalledDataPlane {
    /// Returns an empty data plane, which drops every packet.
    pub fn empty(link_mtu: u16) -> Self {
        Self {
            generation: 0,
            access_list: AccessList::default(),
            transition_lists: Vec::new(),
            groups: Vec::new(),
            by_spi: Vec::new(),
            pair_associations: Vec::new(),
            outbound_sas: Vec::new(),
            link_mtu,
            inner_mtu: smallest_inner_mtu(link_mtu),
        }
    }

    /// Compiles a data plane's rules and SAs into lookup tables. The generation number must
    /// increase with each call.
    pub fn new(
        plane: &DataPlane,
        generation: u64,
        link_mtu: u16,
        registry: &mut CounterRegistry,
        provider: &dyn AeadProvider,
    ) -> Result<Self, InstallError> {
        if u16::try_from(plane.groups.len()).is_err() {
            return Err(InstallError::TooManyGroups(plane.groups.len()));
        }
        if let Some(sa) = plane.associations.iter().find(|sa| sa.group >= plane.groups.len()) {
            return Err(InstallError::UnknownGroup { spi: sa.spi, group: sa.group });
        }
        let mut by_spi = plane
            .associations
            .iter()
            .map(|sa| InstalledSa::new(sa, plane.groups[sa.group].group_id, registry, provider))
            .collect::<Result<Vec<_>, _>>()?;
        by_spi.sort_by_key(|sa| (sa.spi, sa.group));
        if let Some([sa, _]) = by_spi
            .array_windows()
            .find(|[left, right]| (left.spi, left.group) == (right.spi, right.group))
        {
            return Err(InstallError::DuplicateSpi { spi: sa.spi, group: usize::from(sa.group) });
        }
        let mut sealing: Vec<_> = by_spi
            .iter()
            .enumerate()
            .filter(|(_, sa)| !sa.senders.is_empty())
            .map(|(at, sa)| ((sa.group, sa.association, sa.family), at))
            .collect();
        sealing.sort_by_key(|&(key, at)| {
            (key, std::cmp::Reverse(by_spi.get(at).map(|sa| sa.activate_at)))
        });
        let inner_mtu = by_spi
            .iter()
            .map(|sa| max_inner_len(link_mtu, sa.esp_layout(), sa.family, sa.encapsulation))
            .min()
            .unwrap_or(smallest_inner_mtu(link_mtu));
        Ok(Self {
            generation,
            access_list: AccessList::new(
                &plane.local_bypass,
                plane.groups.iter().map(|group| group.rules.as_slice()),
            ),
            transition_lists: (0..)
                .zip(&plane.groups)
                .filter_map(|(index, group)| {
                    let rules = group.transition_rules.as_deref()?;
                    Some((index, AccessList::new([], [rules])))
                })
                .collect(),
            groups: plane
                .groups
                .iter()
                .map(|group| InstalledGroup {
                    group_id: group.group_id,
                    direction: group.direction,
                    pseudotime: group.pseudotime,
                })
                .collect(),
            by_spi,
            pair_associations: plane.pair_associations.clone(),
            outbound_sas: sealing,
            link_mtu,
            inner_mtu,
        })
    }

    /// Returns the generation number, which increases with every update.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn access_list(&self) -> &AccessList {
        &self.access_list
    }

    /// Looks up an outbound packet's flow in the access list.
    ///
    /// The list can change while a packet waits in the TUN queue. The packet is still encrypted if
    /// the previous list required encryption. Peers accept both lists during the change.
    pub fn lookup(&self, flow: &Flow) -> Verdict {
        match self.access_list.lookup(flow) {
            ours @ Verdict::Protect { .. } => ours,
            ours => self.lookup_in_previous_or_next_policy(flow).next().unwrap_or(ours),
        }
    }

    /// Returns whether the previous or upcoming access list assigns `flow` to `sa`. During a policy
    /// change, a peer can switch lists slightly earlier or later than this member.
    pub fn is_allowed_during_policy_change(&self, flow: &Flow, sa: &InstalledSa) -> bool {
        let expected = Verdict::Protect { group: sa.group, association: sa.association };
        self.lookup_in_previous_or_next_policy(flow).any(|verdict| verdict == expected)
    }

    /// Looks up a flow in each access list that is being phased in or out. Returns only the
    /// verdicts that require encryption.
    fn lookup_in_previous_or_next_policy(&self, flow: &Flow) -> impl Iterator<Item = Verdict> {
        self.transition_lists.iter().filter_map(|&(group, ref list)| {
            match list.lookup_in_group(flow, 0) {
                Verdict::Protect { association, .. } => {
                    Some(Verdict::Protect { group, association })
                }
                Verdict::Plaintext | Verdict::NoRule => None,
            }
        })
    }

    /// Returns all SAs, sorted by SPI.
    pub fn security_associations(&self) -> &[InstalledSa] {
        &self.by_spi
    }

    /// Returns the link MTU in bytes, which limits the size of encrypted packets.
    pub fn link_mtu(&self) -> u16 {
        self.link_mtu
    }

    /// Returns the MTU for the TUN device. This is the link MTU minus the largest ESP overhead of
    /// any SA. It is never below the IPv6 minimum MTU.
    pub fn inner_mtu(&self) -> u16 {
        self.inner_mtu.max(MIN_TUN_MTU)
    }

    /// Returns the SAs with this SPI, at most one per group.
    #[inline]
    pub fn find_by_spi(&self, spi: Spi) -> &[InstalledSa] {
        let from = self.by_spi.partition_point(|sa| sa.spi < spi);
        let rest = &self.by_spi[from..];
        let count = rest.iter().take_while(|sa| sa.spi == spi).count();
        &rest[..count]
    }

    /// Returns whether an SA with this ID is installed.
    pub(super) fn contains_sa(&self, sa_id: ReplaySaId) -> bool {
        self.find_by_spi(sa_id.spi()).iter().any(|sa| sa.windows == sa_id)
    }

    /// Returns whether this member may send in the group at index `group`.
    pub fn may_send(&self, group: u16) -> bool {
        self.groups.get(usize::from(group)).is_some_and(|group| group.direction == Direction::Both)
    }

    /// Returns the ID of the group at index `group`.
    pub fn group_id(&self, group: u16) -> u32 {
        self.groups.get(usize::from(group)).map_or(0, |group| group.group_id)
    }

    /// Returns the group's pseudotime at `now`, in milliseconds.
    pub fn pseudotime(&self, group: u16, now: Instant) -> Option<u64> {
        self.groups
            .get(usize::from(group))?
            .pseudotime
            .map(|pseudotime| pseudotime.milliseconds_at(now))
    }

    /// Returns the SA to send with at `now`: the most recently activated of the active SAs
    /// (RFC 9838 §2.4.1.4).
    #[inline]
    pub fn outbound_sa(
        &self,
        group: u16,
        association: u16,
        family: Family,
        now: Instant,
    ) -> Option<&InstalledSa> {
        let key = (group, association, family);
        let from = self.outbound_sas.partition_point(|(other, _)| *other < key);
        self.outbound_sas[from..]
            .iter()
            .take_while(|(other, _)| *other == key)
            .filter_map(|(_, at)| self.by_spi.get(*at))
            .find(|sa| sa.can_encrypt_at(now))
    }
}

/// Returns the inner MTU for the worst-case overhead: IPv6, UDP encapsulation and a pseudotime
/// header.
fn smallest_inner_mtu(link_mtu: u16) -> u16 {
    let layout = EspLayout { delay_header: true };
    max_inner_len(link_mtu, layout, Family::V6, Encapsulation::Udp)
}

fn max_inner_len(
    link_mtu: u16,
    layout: EspLayout,
    family: Family,
    encapsulation: Encapsulation,
) -> u16 {
    let inner = layout.max_inner_len(link_mtu.into(), family, encapsulation);
    u16::try_from(inner).unwrap_or(u16::MAX)
}
