//! Three linked sites whose operators see each other late, or not at all.
//!
//! The index, the feeds, the poller and the planning of links are the production code. Members only
//! apply their feed, and report their steps and the peers that do not respond.

mod checks;
mod site;

use std::time::Duration;

use crds::v1alpha1::{Link, LinkEncryption};
use operator_core::link::poller::{Poller, Reply};
use operator_core::link::site_state::{Failure, SiteResponse};
use operator_core::link::{self, REASON_ESTABLISHED, identity};

use crate::{Context, Coverage, Invariant, Violation};
use checks::Watch;
use site::{MEMBERS, NAMES, Site, first_network, new_ca, second_network};

const PAIRS: [(usize, usize); 3] = [(0, 1), (0, 2), (1, 2)];
const FAULTS_END: u64 = 1200;
const RECOVERY_LIMIT: u64 = 480;
const OPERATOR_ADDRESS: ([u8; 4], u16) = ([192, 0, 2, 1], 10252);

/// The network between two sites.
#[derive(Default)]
struct Path {
    /// Until then, the operators cannot reach each other.
    cut_until: u64,
    /// Until then, encrypted packets do not pass.
    blocked_until: u64,
    /// Whether both sites have declared the link ever since it was established.
    is_locked: bool,
    /// Whether one site has been rebuilt since the link was last established or gone.
    is_rebuilt: bool,
}

struct World {
    cx: Context,
    sites: [Site; 3],
    paths: [Path; 3],
    /// By the numbers of both sites.
    watches: [[Watch; 3]; 3],
    /// Whether members call each other's addresses, and not only the Service that every site serves.
    has_direct_calls: bool,
}

/// Runs one seed. With `is_traced`, prints its events.
pub fn run_links(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    let mut cx = Context::new(seed, is_traced);
    let mut world = World {
        sites: [0, 1, 2].map(|number| Site::new(number, None, &mut cx)),
        cx,
        paths: Default::default(),
        watches: Default::default(),
        has_direct_calls: seed.is_multiple_of(2),
    };
    world.sites[0].members[0].old_until = world.cx.rng.u64(..300);
    for _ in 0..FAULTS_END {
        world.inject();
        world.tick()?;
    }
    for (one, other) in PAIRS {
        if world.sites[one].entry(other).is_some() || world.sites[other].entry(one).is_some() {
            world.add_link(one, other, true);
        }
    }
    for number in 0..NAMES.len() {
        world.widen(number);
    }
    for _ in 0..RECOVERY_LIMIT {
        world.tick()?;
    }
    for (one, other) in PAIRS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
        let link = world.sites[one].link(other);
        let expected = world.sites[one].entry(other).map(|_| REASON_ESTABLISHED);
        if link.map(|link| link.reason.as_str()) != expected {
            world.cx.fail(Invariant::Converges, format!("{link:?}"));
        }
    }
    world.cx.violation.map_or(Ok(world.cx.coverage), Err)
}

fn pair_of(one: usize, other: usize) -> usize {
    one + other - 1
}

impl World {
    fn inject(&mut self) {
        let cx = &mut self.cx;
        let now = cx.elapsed().as_secs();
        let pair = cx.rng.usize(..3);
        let until = now + cx.rng.u64(1..60);
        let (one, other) = match PAIRS[pair] {
            (first, second) if cx.rng.bool() => (second, first),
            ordered => ordered,
        };
        let site = &mut self.sites[one];
        let path = &mut self.paths[pair];
        let detail = format!("{} {}", NAMES[one], NAMES[other]);
        match cx.rng.u32(..1000) {
            0..20 => self.add_link(one, other, false),
            20..30 => {
                cx.record("a site declares a link", detail);
                if site.entry(other).is_none() {
                    let entry = self.describe(other);
                    self.sites[one].set_entry(other, Some(entry));
                }
            }
            30 | 31 => {
                cx.record("one site removes a link", detail);
                site.set_entry(other, None);
            }
            32..35 => {
                cx.record("both sites remove a link", detail);
                site.set_entry(other, None);
                self.sites[other].set_entry(one, None);
            }
            35..42 => {
                cx.record("a link is cut", detail);
                path.cut_until = until;
            }
            42..47 => {
                cx.record("an operator stops", NAMES[one]);
                site.down_until = site.down_until.max(until);
            }
            47..49 => {
                cx.record("an operator restarts while it is cut off", detail);
                site.down_until = site.down_until.max(now + 15);
                path.cut_until = until + 90;
            }
            49..55 => {
                cx.record("a member stalls", NAMES[one]);
                site.members[cx.rng.usize(..MEMBERS)].stalled_until = until;
            }
            55 | 56 => {
                cx.record("the data port is blocked", detail);
                path.blocked_until = now + cx.rng.u64(30..360);
            }
            57..60 => site.grow(cx),
            60..63 => self.widen(one),
            63 => self.rebuild(one),
            64..72 => self.add_link(one, other, true),
            72..76 => self.add_namesake(one, other),
            76 if path.is_locked => {
                if let Some(mut entry) = site.entry(other).cloned() {
                    cx.record("a site mistypes the other's network", detail);
                    entry.networks = vec![first_network(9)];
                    site.set_entry(other, Some(entry));
                }
            }
            _ => {}
        }
    }

    /// Returns the entry that leads to a site.
    fn describe(&self, number: usize) -> Link {
        let site = &self.sites[number];
        let networks = site.group.spec.site.iter().flat_map(|site| site.networks.clone());
        let address = std::net::SocketAddr::from(OPERATOR_ADDRESS).to_string();
        Link::new(NAMES[number], networks.collect(), vec![address], &site.ca)
    }

    /// Acts like `link add`.
    fn add_link(&mut self, one: usize, other: usize, confirms_rebuild: bool) {
        let ends = [(one, other), (other, one)];
        let has_namesake = ends.iter().any(|&(own, peer)| {
            identity::find_namesake(&self.sites[own].group, NAMES[peer], &self.sites[peer].ca)
                .is_some()
        });
        let detail = format!("{} {}", NAMES[one], NAMES[other]);
        match (has_namesake, confirms_rebuild) {
            (true, false) => return self.cx.record("link add refuses a rebuilt site", detail),
            (true, true) => self.cx.record("link add repairs a rebuilt site", detail),
            (false, _) => self.cx.record("link add runs", detail),
        }
        let is_required = ends.iter().any(|&(own, peer)| {
            self.sites[own]
                .entry(peer)
                .is_some_and(|link| link.encryption == LinkEncryption::Required)
        }) || ends.iter().all(|&(own, peer)| {
            self.sites[own].link(peer).is_some_and(|link| link::is_complete(&link.progress))
        });
        for (own, peer) in ends {
            let mut entry = self.describe(peer);
            if is_required {
                entry.encryption = LinkEncryption::Required;
            }
            self.sites[own].set_entry(peer, Some(entry));
        }
    }

    /// Acts like `link add` with a fourth cluster that has the name of `other`.
    fn add_namesake(&mut self, one: usize, other: usize) {
        let ca = new_ca(&mut self.cx);
        let site = &mut self.sites[one];
        if identity::find_namesake(&site.group, NAMES[other], &ca).is_some() {
            self.cx.record("link add refuses a cluster with an equal name", NAMES[one]);
        } else if let Some(mut entry) = site.entry(other).cloned() {
            (entry.networks, entry.ca_bundle) = (vec![first_network(9)], ca);
            site.set_entry(other, Some(entry));
        }
    }

    /// Acts like `link add --pod-networks` for each of the site's links.
    fn widen(&mut self, number: usize) {
        if !self.sites[number].has_grown {
            return;
        }
        self.cx.record("a site's networks are widened", NAMES[number]);
        let networks = vec![first_network(number), second_network(number)];
        for site in &mut self.sites {
            let spec = &mut site.group.spec;
            let own = spec.site.iter_mut().map(|site| (&site.name, &mut site.networks));
            let links = spec.links.iter_mut().map(|link| (&link.name, &mut link.networks));
            for (_, declared) in own.chain(links).filter(|(name, _)| *name == NAMES[number]) {
                declared.clone_from(&networks);
            }
        }
    }

    fn rebuild(&mut self, number: usize) {
        self.cx.record("a cluster is rebuilt from Git", NAMES[number]);
        // A new cluster has only what Git says, so that must be right.
        for (one, other) in PAIRS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
            if let Some(mut entry) = self.sites[one].entry(other).cloned() {
                entry.networks = self.describe(other).networks;
                self.sites[one].set_entry(other, Some(entry));
            }
        }
        self.sites[number] = Site::new(number, Some(&self.sites[number].group), &mut self.cx);
        for other in (0..NAMES.len()).filter(|other| *other != number) {
            let path = &mut self.paths[pair_of(number, other)];
            (path.is_locked, path.is_rebuilt) = (false, true);
            self.watches[number][other] = Watch::default();
        }
    }

    /// Returns whether the members of `one` are admitted by the link's key servers, and trust them.
    fn has_keys(&self, one: usize, other: usize) -> bool {
        let own = &self.sites[one];
        let host = &self.sites[one.min(other)];
        let servers = own.link(other).and_then(|link| link.key_servers.as_ref());
        let guests = host.link(one).and_then(|link| link.remote_members.as_ref());
        servers.is_some_and(|servers| servers.ca_bundle == host.ca)
            && (one < other || guests.is_some_and(|members| members.ca_bundle == own.ca))
    }

    fn tick(&mut self) -> Result<(), Violation> {
        self.cx.now += Duration::from_secs(1);
        let now = self.cx.elapsed().as_secs();
        for (number, name) in NAMES.into_iter().enumerate() {
            let has_keys = [0, 1, 2].map(|other| self.has_keys(number, other));
            let (site, cx) = (&mut self.sites[number], &mut self.cx);
            if site.down_until > now {
                continue;
            }
            if site.down_until == now {
                site.elect(cx);
            }
            let describe = |site: &Site, other| {
                site.link(other).map(|link| (link.progress.step, link.reason.clone()))
            };
            let before = [0, 1, 2].map(|other| describe(site, other));
            site.run_members(has_keys, cx);
            site.reconcile(cx);
            for other in (0..3).filter(|other| describe(site, *other) != before[*other]) {
                let state = describe(site, other);
                cx.trace(format_args!("{name} to {}: {state:?}", NAMES[other]));
            }
        }
        for (one, other) in PAIRS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
            if self.sites[one].down_until <= now {
                self.poll(one, other);
            }
        }
        self.check();
        self.cx.violation.take().map_or(Ok(()), Err)
    }

    fn poll(&mut self, one: usize, other: usize) {
        let result = self.respond(one, other);
        let site = &mut self.sites[one];
        let Some(link) = site.link(other).cloned() else {
            return site.stop_polling(other);
        };
        let poller = site.pollers[other].get_or_insert_with(|| Poller::new(self.cx.now));
        poller.next_poll(&link);
        if let Some(contact) = poller.handle_result(&link, result, |_| false, self.cx.now) {
            site.index.set_contact(&link::group_name(&link), Some(contact.clone()));
        }
    }

    fn respond(&mut self, one: usize, other: usize) -> Result<Reply, Failure> {
        let now = self.cx.elapsed().as_secs();
        let (caller, server) = (&self.sites[one], &self.sites[other]);
        let history = &server.history[one];
        let is_up = self.paths[pair_of(one, other)].cut_until <= now && server.down_until <= now;
        let body = history.get(self.cx.rng.usize(..=history.len())).filter(|_| is_up);
        let body = body.ok_or_else(|| Failure::Other("cut".to_owned()))?;
        if !caller.trusts(server) {
            return Err(Failure::UnknownPeer(OPERATOR_ADDRESS.into()));
        }
        if server.link(one).is_some() && !server.trusts(caller) {
            return Err(Failure::UnknownToPeer);
        }
        let response = SiteResponse::parse(body).expect("a valid response");
        Ok(Reply { is_from_pod: true, response: Some(response) })
    }
}
