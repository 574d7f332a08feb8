//! Three linked sites whose operators see each other late, or not at all.
//!
//! The index, the feeds and the planning of links are the production code. Members only take steps
//! and report them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crds::feed::{JoinRequest, LinkReport, Request, TrafficReport};
use crds::v1alpha1::MigrationStep::{self, Bidirectional, InboundOnly};
use crds::v1alpha1::{self, Cidr, GetVpnGroup, Link, LinkStatus};
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::cluster::links::{LinkCertificates, advance, build_site_state};
use operator_core::cluster::{Index, Object, ObjectKind, Options};
use operator_core::feed::Subscriber;
use operator_core::link::site_state::{Contact, SiteState};
use operator_core::link::{self, REASON_ESTABLISHED};
use operator_core::objects::labels;
use operator_core::resources::group_sharing::GroupKey;
use serde_json::json;

use crate::manifests::{self, GROUP, SYSTEM, parse};
use crate::{Context, Coverage, Invariant, Violation};

const NAMES: [&str; 3] = ["east", "north", "west"];
const PAIRS: [(usize, usize); 3] = [(0, 1), (0, 2), (1, 2)];
const MEMBERS: usize = 2;
const FAULTS_END: u64 = 600;
const RECOVERY_LIMIT: u64 = 240;
/// Seconds after which an operator reports a cut. A follower's state is never older than this.
const CONTACT_TIMEOUT: usize = 10;
const GROUP_KEY: GroupKey<'static> = GroupKey { namespace: SYSTEM, name: GROUP };

#[derive(Default)]
struct Member {
    /// The step in its kernel, for each other site.
    steps: [Option<MigrationStep>; 3],
    stalled_until: u64,
    is_connected: bool,
    /// Until it is upgraded, it knows no links.
    old_until: u64,
}

struct Site {
    number: usize,
    index: Index,
    feeds: Feeds,
    group: GetVpnGroup,
    members: [Member; MEMBERS],
    /// For each other site, what the operator would have responded in each of the last seconds.
    history: [VecDeque<Option<Arc<SiteState>>>; 3],
    contacts: [Option<Contact>; 3],
    /// Seconds since each other site's last response.
    silence: [usize; 3],
    down_until: u64,
}

fn networks(site: usize) -> Vec<Cidr> {
    vec![Cidr(format!("10.{site}.0.0/16"))]
}

impl Site {
    fn new(number: usize, cx: &Context) -> Self {
        let mut index = Index::new(Options { namespace: SYSTEM.to_owned(), ..Options::default() });
        let created = cx.clock().time();
        let [Object::Group(mut group), association, _] = manifests::group(5, true) else {
            unreachable!("the group comes first");
        };
        group.spec.site = Some(v1alpha1::Site::new(NAMES[number], networks(number)));
        let mut objects = vec![
            association,
            manifests::namespace(SYSTEM, None),
            manifests::node(0, true, &created),
            manifests::group_member(SYSTEM, 1, Some("Node"), &created),
        ];
        let placement = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;
        for id in 0..MEMBERS {
            let mut pod = manifests::pod(SYSTEM, id as u64, 0, &created);
            pod["metadata"]["annotations"] = json!({ crds::node_member::ANNOTATION: placement });
            pod["status"] = json!({ "phase": "Running", "podIP": format!("10.{number}.0.{id}") });
            objects.push(Object::Pod(parse(pod)));
        }
        for other in &NAMES[number + 1..] {
            let name = link::name_group(NAMES[number], other);
            let mut metadata = json!({ "namespace": SYSTEM, "name": name, "uid": name });
            let spec = json!({ "groupID": 9, "keyServers": {} });
            objects.push(Object::Group(parse(json!({ "metadata": metadata, "spec": spec }))));
            metadata["labels"] = json!(labels::for_key_server_pods(&name));
            metadata["labels"][labels::ROLE_LABEL] = json!(labels::ROLE_KEY_SERVER);
            let status =
                json!({ "phase": "Running", "podIP": format!("10.{number}.1.{}", other.len()) });
            let pod =
                json!({ "metadata": metadata, "spec": { "containers": [] }, "status": status });
            objects.push(Object::Pod(parse(pod)));
        }
        for kind in ObjectKind::ALL {
            index.finish_list(kind, None, &BTreeSet::new(), cx.now);
        }
        for object in objects {
            index.apply(object, cx.now);
        }
        Self {
            number,
            index,
            feeds: Feeds::new(cx.clock()),
            group: *group,
            members: Default::default(),
            history: Default::default(),
            contacts: Default::default(),
            silence: [0; 3],
            down_until: 0,
        }
    }

    /// A new leader has only the resources.
    fn elect(&mut self, cx: &Context) {
        self.feeds = Feeds::new(cx.clock());
        (self.contacts, self.silence) = Default::default();
        for member in &mut self.members {
            member.is_connected = false;
        }
    }

    fn subscribe(&mut self, id: u64, cx: &Context) {
        let subscriber = Subscriber::Sidecar { uid: id.to_string(), namespace: SYSTEM.to_owned() };
        self.feeds.subscribe(id, GROUP_KEY.to_string(), subscriber, false, cx.now);
        self.feeds.handle_request(id, Request::Join(JoinRequest::default()), cx.now);
    }

    fn link(&self, other: usize) -> Option<&LinkStatus> {
        link::list(&self.group).iter().find(|link| link.link.name == NAMES[other])
    }

    fn step(&self, other: usize) -> Option<MigrationStep> {
        self.link(other)?.progress.step
    }

    fn declares(&self, other: usize) -> bool {
        self.group.spec.links.iter().any(|link| link.name == NAMES[other])
    }

    fn declare(&mut self, other: usize, is_declared: bool) {
        let links = &mut self.group.spec.links;
        links.retain(|link| link.name != NAMES[other]);
        let addresses = vec!["192.0.2.1:10252".to_owned()];
        links
            .extend(is_declared.then(|| Link::new(NAMES[other], networks(other), addresses, "CA")));
    }

    fn run_members(&mut self, cx: &mut Context) {
        let is_running = |member: &Member| member.stalled_until <= cx.elapsed().as_secs();
        let running = self.members.each_ref().map(is_running);
        for output in self.feeds.poll(&self.index, cx.clock()) {
            match output {
                Output::Send(id, _) if running[id as usize] => {
                    self.feeds.handle_request(id, Request::Ack, cx.now);
                }
                Output::Close(id) => {
                    self.feeds.unsubscribe(id);
                    self.members[id as usize].is_connected = false;
                }
                _ => {}
            }
        }
        let steps = [0, 1, 2].map(|other| self.step(other));
        for id in (0..MEMBERS).filter(|id| running[*id]) {
            if !std::mem::replace(&mut self.members[id].is_connected, true) {
                self.subscribe(id as u64, cx);
            }
            let is_old = self.members[id].old_until > cx.elapsed().as_secs();
            if !is_old && cx.chance(0.5) {
                self.members[id].steps = steps;
            }
            let links = NAMES.iter().zip(self.members[id].steps).filter_map(|(name, step)| {
                Some(((*name).to_owned(), LinkReport::new(step?, true)))
            });
            let report = TrafficReport {
                links: (!is_old).then(|| links.collect()),
                ..TrafficReport::default()
            };
            self.feeds.handle_request(id as u64, Request::Report(report), cx.now);
        }
    }

    fn reconcile(&mut self, cx: &Context) {
        let own = NAMES[self.number];
        let mut certificates = LinkCertificates::default();
        certificates.sites.push((own.to_owned(), own.to_owned()));
        for (other, contact) in NAMES.iter().zip(&self.contacts) {
            let name = link::name_group(own, other);
            self.index.set_contact(&name, contact.clone());
            certificates.key_servers.push((name, own.to_owned()));
        }
        self.index.apply(Object::Group(Box::new(self.group.clone())), cx.now);
        let (view, topic) = (self.index.view(cx.clock()), self.feeds.topic(GROUP_KEY));
        let links = advance(&view, topic, &self.group, &certificates);
        self.group.status.get_or_insert_default().links = links;
        for other in 0..NAMES.len() {
            let state = self.link(other).map(|link| build_site_state(&view, &self.group, link));
            self.history[other].push_front(state.map(Arc::new));
            self.history[other].truncate(CONTACT_TIMEOUT / 2);
        }
    }

    /// `response` is `None` if the other operator cannot be reached.
    fn receive(&mut self, other: usize, response: Option<Option<Arc<SiteState>>>) {
        self.silence[other] += 1;
        match response {
            _ if self.link(other).is_none() => {
                (self.contacts[other], self.silence[other]) = (None, 0)
            }
            Some(state) => {
                self.silence[other] = 0;
                self.contacts[other] =
                    Some(Contact { state, is_routed: Some(true), ..Contact::default() });
            }
            None if self.silence[other] > CONTACT_TIMEOUT => {
                self.contacts[other].get_or_insert_default().failure = Some("cut".to_owned());
            }
            None => {}
        }
    }
}

struct World {
    cx: Context,
    sites: [Site; 3],
    cut_until: [u64; 3],
    /// Whether both sites have declared the link ever since it was established.
    is_locked: [bool; 3],
}

/// Runs one seed. With `is_traced`, prints its events.
pub fn run_links(seed: u64, is_traced: bool) -> Result<Coverage, Violation> {
    let cx = Context::new(seed, is_traced);
    let mut world = World {
        sites: [0, 1, 2].map(|number| Site::new(number, &cx)),
        cx,
        cut_until: [0; 3],
        is_locked: [false; 3],
    };
    world.sites[0].members[0].old_until = world.cx.rng.u64(..FAULTS_END / 2);
    for _ in 0..FAULTS_END {
        world.inject();
        world.tick()?;
    }
    for (one, other) in PAIRS {
        let is_declared = world.sites[one].declares(other);
        world.sites[other].declare(one, is_declared);
    }
    for _ in 0..RECOVERY_LIMIT {
        world.tick()?;
    }
    for (one, other) in PAIRS.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
        let site = &world.sites[one];
        let link = world.sites[one].link(other);
        let expected = site.declares(other).then_some(REASON_ESTABLISHED);
        if link.map(|link| link.reason.as_str()) != expected {
            world.cx.fail(Invariant::Converges, format!("{link:?}"));
        }
    }
    world.cx.violation.map_or(Ok(world.cx.coverage), Err)
}

impl World {
    fn inject(&mut self) {
        let cx = &mut self.cx;
        let pair = cx.rng.usize(..3);
        let until = cx.elapsed().as_secs() + cx.rng.u64(1..60);
        let (one, other) = match PAIRS[pair] {
            (first, second) if cx.rng.bool() => (second, first),
            ordered => ordered,
        };
        let site = &mut self.sites[one];
        let detail = format!("{} {}", NAMES[one], NAMES[other]);
        match cx.rng.u32(..200) {
            0..8 => {
                cx.record("a site declares a link", detail);
                site.declare(other, true);
            }
            8 => {
                cx.record("one site removes a link", detail);
                site.declare(other, false);
            }
            9 | 10 => {
                cx.record("both sites remove a link", detail);
                site.declare(other, false);
                self.sites[other].declare(one, false);
            }
            11..14 => {
                cx.record("a link is cut", detail);
                self.cut_until[pair] = until;
            }
            14 | 15 => {
                cx.record("an operator stops", NAMES[one]);
                site.down_until = site.down_until.max(until);
            }
            16 | 17 => {
                cx.record("a member stalls", NAMES[one]);
                site.members[cx.rng.usize(..MEMBERS)].stalled_until = until;
            }
            _ => {}
        }
    }

    fn tick(&mut self) -> Result<(), Violation> {
        self.cx.now += Duration::from_secs(1);
        let now = self.cx.elapsed().as_secs();
        let cx = &mut self.cx;
        for site in self.sites.iter_mut().filter(|site| site.down_until <= now) {
            if site.down_until == now {
                site.elect(cx);
            }
            let before = [0, 1, 2].map(|other| site.step(other));
            site.run_members(cx);
            site.reconcile(cx);
            for other in (0..3).filter(|other| site.step(*other) != before[*other]) {
                let from = NAMES[site.number];
                let to = NAMES[other];
                cx.trace(format_args!("{from} to {to}: {:?}", site.step(other)));
            }
        }
        for (pair, (first, second)) in PAIRS.into_iter().enumerate() {
            for (one, other) in [(first, second), (second, first)] {
                let is_up = self.cut_until[pair] <= now && self.sites[other].down_until <= now;
                let history = &self.sites[other].history[one];
                let state = history.get(self.cx.rng.usize(..=history.len()));
                let response = state.filter(|_| is_up).cloned();
                self.sites[one].receive(other, response);
                self.check(pair, one, other);
            }
        }
        self.cx.violation.take().map_or(Ok(()), Err)
    }

    fn check(&mut self, pair: usize, one: usize, other: usize) {
        let site = &self.sites[one];
        let peer = &self.sites[other];
        let describe = |detail: String| format!("{} and {}: {detail}", NAMES[one], NAMES[other]);
        for (sender, receiver) in site
            .members
            .iter()
            .flat_map(|sender| peer.members.iter().map(move |receiver| (sender, receiver)))
        {
            let steps = (sender.steps[other], receiver.steps[one]);
            let is_lost = if steps.0 > Some(InboundOnly) {
                steps.1.is_none()
            } else {
                steps.1 == Some(Bidirectional)
            };
            if is_lost {
                self.cx.fail(Invariant::LinksLoseNothing, describe(format!("{steps:?}")));
            }
        }
        let is_established = |site: &Site, other| {
            site.declares(other)
                && site.link(other).is_some_and(|link| link.reason == REASON_ESTABLISHED)
        };
        let is_locked = &mut self.is_locked[pair];
        if !*is_locked && is_established(site, other) && is_established(peer, one) {
            self.cx.record("a link is established", describe(String::new()));
            *is_locked = true;
        }
        *is_locked &= site.declares(other) || peer.declares(one);
        if *is_locked && site.step(other) != Some(Bidirectional) {
            let detail = describe(format!("{:?}", site.step(other)));
            self.cx.fail(Invariant::OnlyTheUserTurnsEncryptionOff, detail);
        }
        let is_old = |member: &Member| member.old_until > self.cx.elapsed().as_secs();
        if site.members.iter().any(is_old) && site.step(other).is_some() {
            let detail = describe("the link has started with an old member".to_owned());
            self.cx.fail(Invariant::LinksLoseNothing, detail);
        }
        let third = 3 - one - other;
        let shared = site.history[other].front().map(|state| json!(state.as_deref()).to_string());
        if let Some(shared) = shared
            && (shared.contains(NAMES[third]) || shared.contains(&format!("\"10.{third}.")))
        {
            self.cx.fail(Invariant::SitesShareOnlyTheirOwn, describe(shared));
        }
    }
}
