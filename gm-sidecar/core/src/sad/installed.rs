//! A data plane in the form the packet threads read.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::{Registry, SenderCounter, TrafficCounters, WindowOwner};
use crate::data_plane::{AntiReplay, DataPlane, Direction, Pseudotime, SecurityAssociation};
use crate::esp::iv::IvFormat;
use crate::esp::{AeadProvider, Encapsulation, Layout, Numbers, PacketAead, SenderId, Spi};
use crate::ip::Family;
use crate::ip::flow::Flow;
use crate::spd::{AccessList, Verdict};

/// Below it the kernel takes IPv6 away from a device, and then refuses the routes to it. What does not fit the path is
/// sent in fragments or answered as too big.
const LEAST_TUN_MTU: u16 = 1280;

/// Why a data plane was refused; the one installed before stays in force.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InstallError {
    /// An SA names a group that is not there.
    #[error("SA {spi} names group index {group}, which does not exist")]
    UnknownGroup { spi: Spi, group: usize },
    /// Two SAs of one group have one SPI.
    #[error("SPI {spi} occurs twice in the group with index {group}")]
    DuplicateSpi { spi: Spi, group: usize },
    /// A Sender-ID does not fit its field, or the field has an impossible width.
    #[error("SA {spi}: Sender-ID {sender_id:?} does not fit {bits} bits")]
    SenderId {
        spi: Spi,
        sender_id: Option<SenderId>,
        bits: u8,
    },
    /// More groups than can be told apart.
    #[error("{0} groups are more than 65535")]
    TooManyGroups(usize),
}

/// One SA, ready for use.
pub struct InstalledSa {
    pub spi: Spi,
    /// Index of its group.
    pub group: u16,
    /// Its number in the rules.
    pub association: u16,
    /// IP version of its packets.
    pub family: Family,
    /// First four octets of the nonce.
    pub salt: [u8; 4],
    /// Shape of the IV.
    pub iv: IvFormat,
    pub aead: Box<dyn PacketAead>,
    /// Our Sender-IDs and their counters; none when we do not seal with it. [`Self::sender`] says whose is which.
    pub senders: Vec<(SenderId, Arc<SenderCounter>)>,
    pub counters: Arc<TrafficCounters>,
    pub anti_replay: AntiReplay,
    /// How packets are numbered.
    pub numbers: Numbers,
    /// Whose its replay windows are.
    pub windows: WindowOwner,
    /// Form on the wire.
    pub encapsulation: Encapsulation,
    volume: u64,
    activate_at: Instant,
    stop_sending_at: Instant,
    delete_at: Instant,
}

impl InstalledSa {
    fn new(
        sa: &SecurityAssociation,
        registry: &mut Registry,
        provider: &dyn AeadProvider,
    ) -> Result<Self, InstallError> {
        let error = |sender_id| InstallError::SenderId {
            spi: sa.spi,
            sender_id,
            bits: sa.sender_id_bits,
        };
        let iv = IvFormat::new(sa.sender_id_bits).ok_or_else(|| error(None))?;
        if let Some(sender) = sa.sender_ids.iter().find(|sender| !iv.fits(**sender)) {
            return Err(error(Some(*sender)));
        }
        let key = provider.fingerprint(&sa.key);
        let mut senders: Vec<_> = sa
            .sender_ids
            .iter()
            .map(|&sender| (sender, registry.sender(key, sender, iv, sa.key.numbers())))
            .collect();
        // They are granted in a row, so each gets the place of the queue that others receive it with ([`Queues::of`]): a
        // flow then has the same queue in both directions, and stays there.
        let count = senders.len() as u32;
        senders.sort_by_key(|(sender, _)| sender.0 % count);
        Ok(Self {
            spi: sa.spi,
            group: u16::try_from(sa.group).map_err(|_| InstallError::TooManyGroups(sa.group))?,
            association: sa.association,
            family: sa.family,
            salt: sa.key.salt(),
            iv,
            aead: provider.expand(&sa.key),
            senders,
            counters: registry.totals(key),
            anti_replay: sa.anti_replay,
            numbers: sa.key.numbers(),
            windows: WindowOwner::new(sa.spi, key),
            encapsulation: sa.encapsulation,
            volume: sa.volume.unwrap_or(u64::MAX),
            activate_at: sa.activate_at,
            stop_sending_at: sa.stop_sending_at,
            delete_at: sa.delete_at,
        })
    }

    /// The Sender-ID with which a queue seals, and its counter; `None` when we do not seal with this SA. Queues that have
    /// none of their own share the first.
    #[inline]
    pub fn sender(&self, queue: usize) -> Option<&(SenderId, Arc<SenderCounter>)> {
        self.senders.get(queue).or_else(|| self.senders.first())
    }

    /// The shape of its packets.
    pub fn layout(&self) -> Layout {
        Layout {
            delay_header: self.anti_replay.time_window.is_some(),
        }
    }

    /// Whether `octets` more may be sealed with it.
    #[inline]
    pub fn has_room(&self, octets: usize) -> bool {
        let sealed = self.counters.sent_octets.load(Ordering::Relaxed);
        sealed.saturating_add(octets as u64) <= self.volume
    }

    /// Whether senders use it now.
    #[inline]
    pub fn seals_at(&self, now: Instant) -> bool {
        self.activate_at <= now && now < self.stop_sending_at && now < self.delete_at
    }

    /// Whether receivers accept it now.
    #[inline]
    pub fn opens_at(&self, now: Instant) -> bool {
        now < self.delete_at
    }
}

struct InstalledGroup {
    group_id: u32,
    direction: Direction,
    pseudotime: Option<Pseudotime>,
}

/// A data plane, compiled: keys expanded, rules flattened, SAs sorted for both look-ups.
pub struct Installed {
    generation: u64,
    access_list: AccessList,
    /// Lists that take over or are taken over from, each with the index of its group.
    other_lists: Vec<(u16, AccessList)>,
    groups: Vec<InstalledGroup>,
    by_spi: Vec<InstalledSa>,
    /// Indices into `by_spi` of SAs we may seal with: sorted by what they protect, newest
    /// activation first.
    sealing: Vec<(SealingKey, usize)>,
    link_mtu: u16,
    inner_mtu: u16,
}

type SealingKey = (u16, u16, Family);

impl Installed {
    /// Nothing installed: every packet is dropped.
    pub fn empty(link_mtu: u16) -> Self {
        Self {
            generation: 0,
            access_list: AccessList::default(),
            other_lists: Vec::new(),
            groups: Vec::new(),
            by_spi: Vec::new(),
            sealing: Vec::new(),
            link_mtu,
            inner_mtu: smallest_inner_mtu(link_mtu),
        }
    }

    /// Compiles `plane`. `generation` is larger than that of any data plane before.
    pub fn new(
        plane: &DataPlane,
        generation: u64,
        link_mtu: u16,
        registry: &mut Registry,
        provider: &dyn AeadProvider,
    ) -> Result<Self, InstallError> {
        if u16::try_from(plane.groups.len()).is_err() {
            return Err(InstallError::TooManyGroups(plane.groups.len()));
        }
        if let Some(sa) = plane
            .associations
            .iter()
            .find(|sa| sa.group >= plane.groups.len())
        {
            return Err(InstallError::UnknownGroup {
                spi: sa.spi,
                group: sa.group,
            });
        }
        let mut by_spi = plane
            .associations
            .iter()
            .map(|sa| InstalledSa::new(sa, registry, provider))
            .collect::<Result<Vec<_>, _>>()?;
        by_spi.sort_by_key(|sa| (sa.spi, sa.group));
        if let Some([sa, _]) = by_spi
            .array_windows()
            .find(|[left, right]| (left.spi, left.group) == (right.spi, right.group))
        {
            return Err(InstallError::DuplicateSpi {
                spi: sa.spi,
                group: usize::from(sa.group),
            });
        }
        let mut sealing: Vec<_> = by_spi
            .iter()
            .enumerate()
            .filter(|(_, sa)| !sa.senders.is_empty())
            .map(|(at, sa)| ((sa.group, sa.association, sa.family), at))
            .collect();
        sealing.sort_by_key(|&(key, at)| {
            (
                key,
                std::cmp::Reverse(by_spi.get(at).map(|sa| sa.activate_at)),
            )
        });
        let inner_mtu = by_spi
            .iter()
            .map(|sa| largest_inner(link_mtu, sa.layout(), sa.family, sa.encapsulation))
            .min()
            .unwrap_or(smallest_inner_mtu(link_mtu));
        Ok(Self {
            generation,
            access_list: AccessList::new(
                &plane.local_bypass,
                plane.groups.iter().map(|group| group.rules.as_slice()),
            ),
            other_lists: (0..)
                .zip(&plane.groups)
                .filter_map(|(index, group)| {
                    let rules = group.other_list.as_deref()?;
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
            sealing,
            link_mtu,
            inner_mtu,
        })
    }

    /// Number of this data plane.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn access_list(&self) -> &AccessList {
        &self.access_list
    }

    /// What becomes of a packet that was led into the device. One that only the list before encrypts was on its way when
    /// the list changed: it is encrypted still, which everybody accepts at that time.
    pub fn lookup(&self, flow: &Flow) -> Verdict {
        match self.access_list.lookup(flow) {
            ours @ Verdict::Protect { .. } => ours,
            ours => self.by_other_lists(flow).next().unwrap_or(ours),
        }
    }

    /// Whether another member may have put `flow` on `sa` although our list does not: one of us changes to a new list a
    /// moment before the other.
    pub fn allows_by_other_list(&self, flow: &Flow, sa: &InstalledSa) -> bool {
        let wanted = Verdict::Protect {
            group: sa.group,
            association: sa.association,
        };
        self.by_other_lists(flow).any(|verdict| verdict == wanted)
    }

    /// The SAs by which the other lists encrypt a flow.
    fn by_other_lists(&self, flow: &Flow) -> impl Iterator<Item = Verdict> {
        self.other_lists.iter().filter_map(|&(group, ref list)| {
            match list.lookup_in_group(flow, 0) {
                Verdict::Protect { association, .. } => {
                    Some(Verdict::Protect { group, association })
                }
                Verdict::Clear | Verdict::NoRule => None,
            }
        })
    }

    /// All SAs, by SPI.
    pub fn associations(&self) -> &[InstalledSa] {
        &self.by_spi
    }

    /// Octets of the largest outer packet.
    pub fn link_mtu(&self) -> u16 {
        self.link_mtu
    }

    /// Returns the MTU of the TUN device: the largest inner packet that every SA carries, but at least the minimum of IPv6.
    pub fn inner_mtu(&self) -> u16 {
        self.inner_mtu.max(LEAST_TUN_MTU)
    }

    /// The SAs with this SPI: one for each group that uses it.
    #[inline]
    pub fn by_spi(&self, spi: Spi) -> &[InstalledSa] {
        let from = self.by_spi.partition_point(|sa| sa.spi < spi);
        let rest = &self.by_spi[from..];
        let count = rest.iter().take_while(|sa| sa.spi == spi).count();
        &rest[..count]
    }

    /// Whether an SA has these replay windows.
    pub(super) fn has_windows_of(&self, owner: WindowOwner) -> bool {
        self.by_spi(owner.spi())
            .iter()
            .any(|sa| sa.windows == owner)
    }

    /// Whether this member may send in a group.
    pub fn may_send(&self, group: u16) -> bool {
        self.groups
            .get(usize::from(group))
            .is_some_and(|group| group.direction == Direction::Both)
    }

    /// The number of a group.
    pub fn group_id(&self, group: u16) -> u32 {
        self.groups
            .get(usize::from(group))
            .map_or(0, |group| group.group_id)
    }

    /// A group's pseudotime, in milliseconds.
    pub fn pseudotime(&self, group: u16, now: Instant) -> Option<u64> {
        self.groups
            .get(usize::from(group))?
            .pseudotime
            .map(|pseudotime| pseudotime.milliseconds_at(now))
    }

    /// The SA to seal with now: of those in use the one activated last (RFC 9838 §2.4.1.4).
    #[inline]
    pub fn sealing(
        &self,
        group: u16,
        association: u16,
        family: Family,
        now: Instant,
    ) -> Option<&InstalledSa> {
        let key = (group, association, family);
        let from = self.sealing.partition_point(|(other, _)| *other < key);
        self.sealing[from..]
            .iter()
            .take_while(|(other, _)| *other == key)
            .filter_map(|(_, at)| self.by_spi.get(*at))
            .find(|sa| sa.seals_at(now))
    }
}

/// What fits whatever the policy turns out to be: IPv6, UDP, pseudotime.
fn smallest_inner_mtu(link_mtu: u16) -> u16 {
    let layout = Layout { delay_header: true };
    largest_inner(link_mtu, layout, Family::V6, Encapsulation::Udp)
}

fn largest_inner(link_mtu: u16, layout: Layout, family: Family, form: Encapsulation) -> u16 {
    let inner = layout.largest_inner(link_mtu.into(), family, form);
    u16::try_from(inner).unwrap_or(u16::MAX)
}
