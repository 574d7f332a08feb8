//! One of the linked clusters: its objects, its operator and its members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use crds::feed::{
    EncodedMessage, FeedState, JoinRequest, LinkReport, LinkState, MigrationProblem, PathReport,
    Request, Response, TrafficReport,
};
use crds::v1alpha1::{self, Cidr, GetVpnGroup, Link, LinkEncryption, LinkStatus, MigrationStep};
use operator_core::cluster::feeds::{Feeds, Output};
use operator_core::cluster::links::{LinkCertificates, advance, build_site_state};
use operator_core::cluster::{Index, Object, ObjectKind, Options};
use operator_core::feed::Subscriber;
use operator_core::link::poller::Poller;
use operator_core::link::site_state::SiteResponse;
use operator_core::link::{self, REASON_ESTABLISHED};
use operator_core::objects::labels;
use operator_core::pods::services::{SERVICE_NAME_LABEL, SITES_ANNOTATION};
use operator_core::resources::group_sharing::GroupKey;
use serde_json::json;

use crate::Context;
use crate::manifests::{self, GROUP, PORT, SYSTEM, parse};

pub(super) const NAMES: [&str; 3] = ["east", "north", "west"];
pub(super) const MEMBERS: usize = 2;
/// The Service with endpoints in every site. Each other one has those of the site with its number.
pub(super) const EVERYWHERE: usize = 3;
/// Seconds by which a follower's response can be late.
const MAX_LAG: usize = 5;
/// Seconds without a response after which a member reports a peer, as `PathWatch` does.
const PROBE_TIMEOUT: u64 = 25;
/// Seconds after its last packet for which a member watches a peer.
const FLOW_TIMEOUT: u64 = 120;
const GROUP_KEY: GroupKey<'static> = GroupKey { namespace: SYSTEM, name: GROUP };

pub(super) struct Member {
    pub(super) address: IpAddr,
    /// `None` until it has started, which its application waits for.
    pub(super) kernel: Option<FeedState>,
    pub(super) stalled_until: u64,
    /// Until it is upgraded, it knows no links.
    pub(super) old_until: u64,
    /// The peers that do not respond, with the times of the first and the last lost packet.
    pub(super) silent_peers: BTreeMap<IpAddr, (u64, u64)>,
    inbox: Vec<EncodedMessage>,
    feed: Option<FeedState>,
    is_connected: bool,
}

impl Member {
    pub(super) fn link(&self, other: usize) -> Option<&LinkState> {
        self.kernel.as_ref()?.links.get(NAMES[other])
    }

    pub(super) fn step_with(&self, peer: IpAddr) -> Option<MigrationStep> {
        let mut links = self.kernel.as_ref()?.links.values();
        Some(links.find(|link| link.scope.is_remote(peer))?.step)
    }

    pub(super) fn list_endpoints(&self, service: usize) -> Vec<IpAddr> {
        let ports = self.kernel.iter().flat_map(|state| state.ports.values());
        let ports = ports.filter(|port| {
            port.frontends.iter().any(|frontend| frontend.address == Some(cluster_ip(service)))
        });
        ports.flat_map(|port| &port.endpoints).map(|endpoint| endpoint.address.ip()).collect()
    }

    /// Returns the number of messages.
    fn read_inbox(&mut self) -> usize {
        let count = self.inbox.len();
        for line in self.inbox.drain(..) {
            match (serde_json::from_slice(&line).expect("a response"), &mut self.feed) {
                (Some(Response::Snapshot(state)), feed) => *feed = Some(state),
                (Some(Response::Update(update)), Some(feed)) => feed.apply(&update),
                _ => {}
            }
        }
        count
    }

    fn build_report(&mut self, has_keys: [bool; 3], now: u64) -> TrafficReport {
        self.silent_peers.retain(|_, (_, last)| now < *last + FLOW_TIMEOUT);
        let mut paths = PathReport::default();
        let lost = self.silent_peers.iter().filter(|(_, (first, _))| now >= first + PROBE_TIMEOUT);
        paths.unanswered = lost.map(|(peer, _)| (*peer, 20)).collect();
        let migrating = self
            .silent_peers
            .iter()
            .filter(|(peer, _)| self.step_with(**peer) < Some(MigrationStep::Bidirectional));
        let problems = migrating
            .map(|(peer, (first, _))| (*peer, MigrationProblem::Unanswered((now - first) as u32)));
        let links = (0..3).filter_map(|other| {
            let report = LinkReport::new(self.link(other)?.step, has_keys[other]);
            Some((NAMES[other].to_owned(), report))
        });
        TrafficReport {
            links: (self.old_until <= now).then(|| links.collect()),
            paths: Some(Box::new(paths)),
            problems: problems.collect(),
            ..TrafficReport::default()
        }
    }
}

pub(super) struct Site {
    pub(super) number: usize,
    /// The CA of its operator. A rebuilt cluster has a new one.
    pub(super) ca: String,
    pub(super) index: Index,
    pub(super) group: GetVpnGroup,
    pub(super) members: [Member; MEMBERS],
    /// For each other site, what the operator would have responded in each of the last seconds.
    pub(super) history: [VecDeque<Vec<u8>>; 3],
    pub(super) pollers: [Option<Poller>; 3],
    pub(super) down_until: u64,
    /// Whether it has a node in [`second_network`].
    pub(super) has_grown: bool,
    /// Whether Git required encryption with each site, and the entry has been there ever since.
    pub(super) is_required_since_rebuild: [bool; 3],
    /// Members can get their feed before a new group has its first status.
    reconciles_from: u64,
    feeds: Feeds,
}

pub(super) fn first_network(site: usize) -> Cidr {
    Cidr(format!("10.{site}.0.0/16"))
}

pub(super) fn second_network(site: usize) -> Cidr {
    Cidr(format!("10.{}.0.0/16", 100 + site))
}

pub(super) fn new_ca(cx: &mut Context) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{:x}\n-----END CERTIFICATE-----", cx.rng.u64(..))
}

fn cluster_ip(service: usize) -> IpAddr {
    [10, 96, 0, service as u8 + 1].into()
}

impl Site {
    /// `git` is the group of the cluster that this one replaces.
    pub(super) fn new(number: usize, git: Option<&GetVpnGroup>, cx: &mut Context) -> Self {
        let mut index = Index::new(Options { namespace: SYSTEM.to_owned(), ..Options::default() });
        let created = cx.clock().time();
        let [Object::Group(mut group), association, _] = manifests::group(5, true) else {
            unreachable!("the group comes first");
        };
        group.spec.site = Some(v1alpha1::Site::new(NAMES[number], vec![first_network(number)]));
        group.spec = git.unwrap_or(&group).spec.clone();
        group.metadata.creation_timestamp = Some(created.clone());
        group.status.get_or_insert_default().observed_generation = -1;
        let mut objects = vec![
            Object::Group(group.clone()),
            association,
            manifests::namespace(SYSTEM, None),
            manifests::group_member(SYSTEM, 1, Some("Node"), &created),
        ];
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
        let mut site = Self {
            number,
            ca: new_ca(cx),
            index,
            feeds: Feeds::new(cx.clock()),
            group: *group,
            members: std::array::from_fn(|id| Member {
                address: [10, number as u8, 0, id as u8 + 1].into(),
                kernel: None,
                stalled_until: 0,
                old_until: 0,
                silent_peers: BTreeMap::new(),
                inbox: Vec::new(),
                feed: None,
                is_connected: false,
            }),
            history: Default::default(),
            pollers: Default::default(),
            down_until: 0,
            has_grown: false,
            is_required_since_rebuild: [false; 3],
            reconciles_from: cx.elapsed().as_secs() + 5,
        };
        site.is_required_since_rebuild = [0, 1, 2].map(|other| {
            site.entry(other).is_some_and(|entry| entry.encryption == LinkEncryption::Required)
        });
        site.add_node(0, number, cx);
        site.apply_pods(cx);
        site
    }

    fn add_node(&mut self, index: usize, second_byte: usize, cx: &Context) {
        let Object::Node(mut node) = manifests::node(index, true, &cx.clock().time()) else {
            unreachable!("it is a node");
        };
        node.spec.get_or_insert_default().pod_cidr = Some(format!("10.{second_byte}.0.0/24"));
        self.index.apply(Object::Node(node), cx.now);
    }

    /// Adds a node with a range outside the first network, and the next time moves a member there.
    pub(super) fn grow(&mut self, cx: &mut Context) {
        if std::mem::replace(&mut self.has_grown, true) {
            cx.record("a member starts in a new network", NAMES[self.number]);
            self.members[1].address = [10, 100 + self.number as u8, 0, 2].into();
            self.apply_pods(cx);
        } else {
            cx.record("a node starts in a new network", NAMES[self.number]);
            self.add_node(1, 100 + self.number, cx);
        }
    }

    fn apply_pods(&mut self, cx: &Context) {
        let placement = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;
        let created = self.group.metadata.creation_timestamp.clone().expect("a time");
        for (id, member) in self.members.iter().enumerate() {
            let node = usize::from(
                !member.address.to_string().starts_with(&format!("10.{}.", self.number)),
            );
            let mut pod = manifests::pod(SYSTEM, id as u64, node, &created);
            pod["metadata"]["annotations"] = json!({ crds::node_member::ANNOTATION: placement });
            pod["status"] = json!({ "phase": "Running", "podIP": member.address });
            self.index.apply(Object::Pod(parse(pod)), cx.now);
        }
        for service in 0..=EVERYWHERE {
            let name = format!("web-{service}");
            let address = cluster_ip(service);
            let metadata = json!({
                "namespace": SYSTEM, "name": name, "uid": name,
                "annotations": { SITES_ANNOTATION: "All" }, "labels": { SERVICE_NAME_LABEL: name },
            });
            let ports = json!([{ "port": PORT }]);
            let spec = json!({ "clusterIP": address, "clusterIPs": [address], "ports": ports });
            let object = json!({ "metadata": metadata, "spec": spec });
            self.index.apply(Object::Service(parse(object)), cx.now);
            let serving =
                self.members.iter().filter(|_| [self.number, EVERYWHERE].contains(&service));
            let endpoints: Vec<_> =
                serving.map(|member| json!({ "addresses": [member.address] })).collect();
            let slice = json!({ "metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints });
            self.index.apply(Object::EndpointSlice(parse(slice)), cx.now);
        }
    }

    /// A new leader has only the resources.
    pub(super) fn elect(&mut self, cx: &Context) {
        self.feeds = Feeds::new(cx.clock());
        for other in 0..NAMES.len() {
            self.stop_polling(other);
        }
        for member in &mut self.members {
            member.is_connected = false;
        }
    }

    pub(super) fn stop_polling(&mut self, other: usize) {
        self.pollers[other] = None;
        self.index.set_contact(&link::name_group(NAMES[self.number], NAMES[other]), None);
    }

    pub(super) fn link(&self, other: usize) -> Option<&LinkStatus> {
        link::list(&self.group).iter().find(|link| link.link.name == NAMES[other])
    }

    pub(super) fn step(&self, other: usize) -> Option<MigrationStep> {
        self.link(other)?.progress.step
    }

    pub(super) fn is_green(&self, other: usize) -> bool {
        self.link(other).is_some_and(|link| link.reason == REASON_ESTABLISHED)
    }

    pub(super) fn entry(&self, other: usize) -> Option<&Link> {
        self.group.spec.links.iter().find(|link| link.name == NAMES[other])
    }

    pub(super) fn set_entry(&mut self, other: usize, entry: Option<Link>) {
        self.is_required_since_rebuild[other] &= entry.is_some();
        self.group.spec.links.retain(|link| link.name != NAMES[other]);
        self.group.spec.links.extend(entry);
    }

    /// Returns whether the link with `other` accepts its CA, as TLS would.
    pub(super) fn trusts(&self, other: &Self) -> bool {
        self.link(other.number).is_some_and(|link| {
            *link.renewed_ca_bundle.as_ref().unwrap_or(&link.link.ca_bundle) == other.ca
        })
    }

    /// `has_keys` is whether they can register for the link with each site.
    pub(super) fn run_members(&mut self, has_keys: [bool; 3], cx: &mut Context) {
        let now = cx.elapsed().as_secs();
        for output in self.feeds.poll(&self.index, cx.clock()) {
            match output {
                Output::Send(id, line) => self.members[id as usize].inbox.push(line),
                Output::Close(id) => {
                    self.feeds.unsubscribe(id);
                    self.members[id as usize].is_connected = false;
                }
                _ => {}
            }
        }
        for (id, member) in (0..).zip(&mut self.members) {
            if member.stalled_until > now {
                continue;
            }
            let messages = member.read_inbox();
            if std::mem::replace(&mut member.is_connected, true) {
                for _ in 0..messages {
                    self.feeds.handle_request(id, Request::Ack, cx.now);
                }
            } else {
                let subscriber =
                    Subscriber::Sidecar { uid: id.to_string(), namespace: SYSTEM.to_owned() };
                self.feeds.subscribe(id, GROUP_KEY.to_string(), subscriber, false, cx.now);
                self.feeds.handle_request(id, Request::Join(JoinRequest::default()), cx.now);
            }
            if member.old_until <= now && (member.kernel.is_none() || cx.chance(0.5)) {
                member.kernel.clone_from(&member.feed);
            }
            let report = member.build_report(has_keys, now);
            self.feeds.handle_request(id, Request::Report(report), cx.now);
        }
    }

    pub(super) fn reconcile(&mut self, cx: &Context) {
        if cx.elapsed().as_secs() < self.reconciles_from {
            return;
        }
        let own = NAMES[self.number];
        let mut certificates = LinkCertificates::default();
        certificates.sites.push((own.to_owned(), self.ca.clone()));
        for other in NAMES {
            certificates.key_servers.push((link::name_group(own, other), self.ca.clone()));
        }
        self.index.apply(Object::Group(Box::new(self.group.clone())), cx.now);
        let topic = self.feeds.topic(GROUP_KEY);
        let links = advance(&self.index.view(cx.clock()), topic, &self.group, &certificates);
        let status = self.group.status.get_or_insert_default();
        (status.observed_generation, status.links) = (1, links);
        self.index.apply(Object::Group(Box::new(self.group.clone())), cx.now);
        let view = self.index.view(cx.clock());
        for other in 0..NAMES.len() {
            let mut state = self.link(other).map(|link| build_site_state(&view, &self.group, link));
            if let Some(state) = &mut state {
                state.ca_bundle.clone_from(&self.ca);
            }
            let response = SiteResponse { revision: String::new(), state };
            self.history[other].push_front(serde_json::to_vec(&response).expect("JSON"));
            self.history[other].truncate(MAX_LAG);
        }
    }
}
