//! Sends the traffic between the linked sites, and checks it against their statuses.

use std::net::IpAddr;

use crds::v1alpha1::MigrationStep::{Bidirectional, InboundOnly};
use operator_core::link::REASON_PROBES_LOST;
use operator_core::resources::host::parse_networks;

use super::site::{EVERYWHERE, MEMBERS, Member, NAMES, second_network};
use super::{PAIRS, World, pair_of};
use crate::Invariant;

/// Seconds for which traffic may fail or be readable under a green status.
const MAX_GREEN_SECONDS: u64 = 120;
/// Seconds in which a change of a status reaches the members, or the other site.
const PROPAGATION_SECONDS: u64 = 30;

/// What has happened to some of the traffic between two sites in one second.
#[derive(Clone, Copy, Default)]
struct Faults {
    is_lost: bool,
    is_readable: bool,
}

/// What one site has been through with another. The seconds count while its operator runs, because
/// the status of one that does not is reported as stale.
#[derive(Default)]
pub(super) struct Watch {
    lost_seconds: u64,
    readable_seconds: u64,
    /// Seconds for which either has had a node outside its declared networks.
    outside_seconds: u64,
    /// Seconds for which the status has said `ProbesLost`, and the members have been running.
    probes_lost_seconds: u64,
    /// Whether it has said so since the port was blocked.
    has_noticed_block: bool,
    /// Seconds for which all members have had endpoints in the other site, under a green status.
    shared_seconds: u64,
}

impl World {
    pub(super) fn check(&mut self) {
        for (first, second) in PAIRS {
            let mut faults = Faults::default();
            self.send_traffic(first, second, &mut faults);
            self.send_traffic(second, first, &mut faults);
            for (one, other) in [(first, second), (second, first)] {
                self.check_status(one, other, faults);
                self.check_services(one, other);
                self.check_steps(one, other);
            }
        }
    }

    fn fail(&mut self, invariant: Invariant, (one, other): (usize, usize), detail: &str) {
        self.cx.fail(invariant, format!("{} and {}: {detail}", NAMES[one], NAMES[other]));
    }

    /// Returns whether an encrypted packet arrives.
    fn passes(&self, one: usize, sender: &Member, other: usize, to: IpAddr) -> bool {
        let receiver = self.sites[other].members.iter().find(|member| member.address == to);
        receiver.is_some_and(|receiver| receiver.step_with(sender.address).is_some())
            && self.paths[pair_of(one, other)].blocked_until <= self.cx.elapsed().as_secs()
            && self.has_keys(one, other)
            && self.has_keys(other, one)
    }

    fn send_traffic(&mut self, one: usize, other: usize, faults: &mut Faults) {
        let now = self.cx.elapsed().as_secs();
        let theirs = self.sites[other].members.each_ref().map(|member| member.address);
        for id in 0..MEMBERS {
            let sender = &self.sites[one].members[id];
            if sender.kernel.is_none() || sender.stalled_until > now {
                continue;
            }
            let endpoints = sender.list_endpoints(EVERYWHERE);
            let targets = sender.link(other).map_or(&[][..], |link| &link.probe_targets);
            let mut results = Vec::new();
            for to in theirs {
                let is_called = self.has_direct_calls || endpoints.contains(&to);
                let is_encrypted = sender.step_with(to) > Some(InboundOnly);
                let passes = self.passes(one, sender, other, to);
                faults.is_readable |= is_called && !is_encrypted;
                faults.is_lost |= is_called && is_encrypted && !passes;
                let is_sent = (is_called && is_encrypted) || targets.contains(&to);
                results.push((to, is_sent, passes || sender.step_with(to).is_none()));
            }
            let is_readable = sender.step_with(theirs[0]) <= Some(InboundOnly);
            let silent_peers = &mut self.sites[one].members[id].silent_peers;
            for (to, is_sent, is_fine) in results {
                // A member keeps probing a silent peer, and so notices when it responds again.
                if is_fine {
                    silent_peers.remove(&to);
                } else if is_sent {
                    silent_peers.entry(to).or_insert((now, now)).1 = now;
                }
            }
            if self.sites[one].is_required_since_rebuild[other] {
                self.cx.count("packets of a rebuilt cluster over a required link");
                if is_readable {
                    self.fail(Invariant::MigratedMeansNoPlaintext, (one, other), "readable");
                }
            }
        }
    }

    fn check_status(&mut self, one: usize, other: usize, faults: Faults) {
        let now = self.cx.elapsed().as_secs();
        let site = &self.sites[one];
        let is_outside = [site, &self.sites[other]].iter().any(|site| {
            let declared = site.group.spec.site.iter().flat_map(|site| &site.networks);
            site.has_grown
                && declared.clone().all(|network| *network != second_network(site.number))
        });
        let is_up = site.down_until <= now;
        let is_green = is_up && site.is_green(other);
        let has_lost_probes =
            site.link(other).is_some_and(|link| link.reason == REASON_PROBES_LOST);
        let is_blocked = self.paths[pair_of(one, other)].blocked_until > now;
        let is_locked = self.paths[pair_of(one, other)].is_locked;
        let is_running = site.members.iter().all(|member| member.stalled_until <= now);
        let watch = &mut self.watches[one][other];
        let count = |seconds: &mut u64, applies| {
            *seconds = if applies { *seconds + u64::from(is_up) } else { 0 };
            *seconds
        };
        count(&mut watch.probes_lost_seconds, has_lost_probes && is_running);
        // Only running members can keep probing.
        watch.has_noticed_block = is_blocked
            && is_running
            && is_locked
            && site.step(other) == Some(Bidirectional)
            && (watch.has_noticed_block || has_lost_probes);
        let has_noticed_block = watch.has_noticed_block;
        let lost = count(&mut watch.lost_seconds, faults.is_lost);
        let readable = count(&mut watch.readable_seconds, faults.is_readable);
        let is_overdue = lost.max(readable) > MAX_GREEN_SECONDS;
        let is_long_outside = count(&mut watch.outside_seconds, is_outside) > PROPAGATION_SECONDS;
        if is_overdue && site.step(other) == Some(Bidirectional) {
            self.cx.count("seconds of a link whose traffic has failed or leaked for two minutes");
        }
        for (is_wrong, detail) in [
            (is_overdue, "traffic is lost or readable"),
            (is_long_outside, "a node is outside the networks"),
            (has_noticed_block, "the port is still blocked"),
        ] {
            if is_wrong && is_green {
                self.fail(Invariant::GreenMeansWorking, (one, other), detail);
            }
        }
    }

    fn check_services(&mut self, one: usize, other: usize) {
        let (site, peer) = (&self.sites[one], &self.sites[other]);
        let has_remote = |member: &Member, service| {
            let endpoints = member.list_endpoints(service);
            endpoints.iter().any(|address| {
                member.link(other).is_some_and(|link| link.scope.is_remote(*address))
            })
        };
        let path = &self.paths[pair_of(one, other)];
        let watch = &mut self.watches[one][other];
        let is_shared = site.members.iter().all(|member| has_remote(member, other));
        if !path.is_locked {
            watch.shared_seconds = 0;
        } else if is_shared
            && site.is_green(other)
            && site.down_until <= self.cx.elapsed().as_secs()
        {
            watch.shared_seconds += 1;
        }
        let is_apart =
            site.pollers[other].is_some() && path.cut_until > self.cx.elapsed().as_secs();
        let was_shared = watch.shared_seconds > 5 && peer.step(one) == Some(Bidirectional);
        let is_demoted = watch.probes_lost_seconds > PROPAGATION_SECONDS;
        let is_preferred = site.members.iter().any(|member| has_remote(member, EVERYWHERE));
        if was_shared && is_apart {
            self.cx.count("seconds of a shared Service while the operators are apart");
        }
        if was_shared && !is_shared {
            self.fail(Invariant::ServicesKeepTheirEndpoints, (one, other), "no remote endpoint");
        }
        if is_demoted && is_preferred {
            self.fail(
                Invariant::ServicesKeepTheirEndpoints,
                (one, other),
                "endpoints behind a block",
            );
        }
    }

    fn check_steps(&mut self, one: usize, other: usize) {
        let ends = (one, other);
        let (site, peer) = (&self.sites[one], &self.sites[other]);
        let path = &mut self.paths[pair_of(one, other)];
        let steps = |members: &[Member], other| -> Vec<_> {
            members.iter().map(|member| Some(member.link(other)?.step)).collect()
        };
        let (sent, accepted) = (steps(&site.members, other), steps(&peer.members, one));
        let is_lost = sent.iter().any(|step| {
            accepted.contains(&if *step > Some(InboundOnly) { None } else { Some(Bidirectional) })
        });
        let is_declared = [site.entry(other).is_some(), peer.entry(one).is_some()];
        let is_green =
            site.is_green(other) && peer.is_green(one) && site.trusts(peer) && peer.trusts(site);
        if !path.is_locked && is_green && is_declared == [true; 2] {
            self.cx.record("a link is established", format!("{} {}", NAMES[one], NAMES[other]));
            (path.is_locked, path.is_rebuilt) = (true, false);
        }
        path.is_locked &= is_declared.contains(&true);
        let declared = site.link(other).map(|link| parse_networks(&link.link.networks));
        let is_covered =
            declared.iter().flatten().any(|network| network.contains(&peer.members[0].address));
        let has_stepped_back =
            path.is_locked && !(site.step(other) == Some(Bidirectional) && is_covered);
        // A rebuilt cluster cannot take steps with its peer.
        let is_lost = is_lost && !path.is_rebuilt;
        let is_old = |member: &Member| member.old_until > self.cx.elapsed().as_secs();
        let has_started_early = site.members.iter().any(is_old) && site.step(other).is_some();
        let third = 3 - one - other;
        let shared =
            site.history[other].front().map(|body| String::from_utf8_lossy(body).into_owned());
        let shared = shared
            .filter(|text| text.contains(NAMES[third]) || text.contains(&format!("\"10.{third}.")));
        if is_lost {
            self.fail(Invariant::LinksLoseNothing, ends, &format!("{sent:?} {accepted:?}"));
        }
        if has_stepped_back {
            self.fail(Invariant::OnlyTheUserTurnsEncryptionOff, ends, "the link has stepped back");
        }
        if has_started_early {
            self.fail(Invariant::LinksLoseNothing, ends, "the link has started with an old member");
        }
        if let Some(shared) = shared {
            self.fail(Invariant::SitesShareOnlyTheirOwn, ends, &shared);
        }
    }
}
