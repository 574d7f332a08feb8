//! Tests who gets the key of an address. Agent `n` has stream `n`, and pod `n` has a key of bytes `n`.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{FeedState, JoinRequest, MigrationStep, Request, Response};
use crds::pair_keys::PublicKey;
use ipnet::IpNet;
use operator_core::feed::{
    AdmittedWorkload, ClusterState, KeyWarning, MembershipTopic, Subscriber,
};
use operator_core::workload::{Identity, Kind};

use crate::support::admitted;

struct Fixture {
    topic: MembershipTopic,
    cluster: ClusterState,
    now: Instant,
    /// What agent 0 has received.
    state: FeedState,
    admitted: Vec<String>,
}

fn address(host: u8) -> IpAddr {
    [10, 0, 0, host].into()
}

fn new_leader(now: Instant) -> MembershipTopic {
    let mut topic = MembershipTopic::new("shop/wan".to_owned(), now, now);
    (0..2).for_each(|id| topic.subscribe(id, Subscriber::Agent { node: id.to_string() }));
    topic.enable_pair_keys();
    topic
}

impl Fixture {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            topic: new_leader(now),
            cluster: ClusterState::default(),
            now,
            state: FeedState::default(),
            admitted: Vec::new(),
        }
    }

    fn pods(&mut self) -> &mut Vec<AdmittedWorkload> {
        &mut self.cluster.namespaces.entry("shop".to_owned()).or_default().pods
    }

    fn add(&mut self, pod: u8, node: u64, addresses: &[u8]) {
        let identity = Identity {
            uid: pod.to_string(),
            name: pod.to_string(),
            namespace: "shop".to_owned(),
            node: Some(node.to_string()),
            addresses: addresses.iter().copied().map(address).collect(),
            ..Identity::default()
        };
        self.pods().push(admitted(identity, "shop/wan", MigrationStep::Bidirectional));
    }

    fn join(&mut self, pod: u8, node: u64, host: u8, key: Option<u8>) {
        let join = JoinRequest {
            pod: pod.to_string(),
            addresses: vec![address(host)],
            confirmed: false,
            public_key: key.map(|it| PublicKey([it; 33])),
        };
        self.topic.handle_request(node, Request::Join(join), self.now);
        self.publish();
    }

    fn publish(&mut self) {
        self.topic.publish(&self.cluster, &["shop".to_owned()].into(), self.now);
        self.now += Duration::from_secs(4);
        for (id, line) in self.topic.poll(self.now) {
            let response: Response = serde_json::from_slice(&line).expect("a response");
            match response.with_known_keys(Some(&self.state)) {
                Response::Admitted { pod, .. } => {
                    self.admitted.push(pod);
                    continue;
                }
                Response::Snapshot(state) if id == 0 => self.state = state,
                Response::Update(update) if id == 0 => self.state.apply(&update),
                _ => {}
            }
            self.topic.handle_request(id, Request::Ack, self.now);
        }
    }

    fn key(&self, network: impl Into<IpNet>) -> Option<u8> {
        self.state.keys.get(&network.into()).map(|it| it.key.0[0])
    }

    fn refused(&mut self) -> Vec<String> {
        self.topic
            .take_key_warnings()
            .into_iter()
            .filter(|(_, warning)| matches!(warning, KeyWarning::ClaimRefused(_)))
            .map(|(member, _)| member.name)
            .collect()
    }
}

#[test]
fn a_node_cannot_take_the_address_of_a_pod_on_another_node() {
    // A kubelet can report a false address too.
    for reported in [&[][..], &[1]] {
        let mut it = Fixture::new();
        it.add(1, 0, &[1]);
        it.join(1, 0, 1, Some(1));
        it.add(2, 1, reported);
        for _leader in 0..2 {
            it.join(2, 1, 1, Some(2));
            it.join(1, 1, 1, Some(2));
            assert_eq!(it.refused(), ["2"]);
            it.join(1, 0, 1, Some(1));
            assert_eq!(it.key(address(1)), Some(1));
            assert!(!it.admitted.contains(&"2".to_owned()));
            it.topic = new_leader(it.now);
        }
        it.pods().remove(0);
        it.join(2, 1, 1, Some(2));
        assert_eq!(it.key(address(1)), Some(2));
        assert!(it.admitted.contains(&"2".to_owned()));
    }
}

#[test]
fn a_key_goes_only_with_its_address_or_to_a_newer_pod_of_the_node() {
    let mut it = Fixture::new();
    for pod in [2, 1] {
        it.add(pod, 0, &[1]);
        it.join(pod, 0, 1, Some(pod));
        assert_eq!(it.key(address(1)), Some(pod));
    }
    it.topic = new_leader(it.now);
    it.publish();
    assert_eq!(it.key(address(1)), Some(1));
    it.pods().clear();
    it.publish();
    assert_eq!(it.key(address(1)), None);
}

#[test]
fn a_network_has_one_key_and_no_pod_inside() {
    let mut it = Fixture::new();
    let network = IpNet::new(address(128), 25).expect("a prefix");
    for (gateway, key) in [(1, 1), (2, 1), (3, 3)] {
        it.add(gateway, 0, &[gateway]);
        let host =
            &mut std::sync::Arc::make_mut(&mut it.pods().last_mut().expect("added").workload)
                .identity;
        host.kind = Kind::Host;
        host.networks = vec![address(gateway).into(), network];
        it.join(gateway, 0, gateway, Some(key));
    }
    it.add(4, 0, &[]);
    it.join(4, 0, 129, Some(4));
    assert_eq!((it.key(network), it.key(address(129))), (Some(1), None));
    assert_eq!(it.refused(), ["3", "4"]);
}

#[test]
fn a_second_key_of_a_pod_is_reported_once() {
    let mut fixture = Fixture::new();
    fixture.add(1, 0, &[1]);
    for (key, is_reported) in
        [(Some(1), false), (Some(1), false), (None, false), (Some(2), true), (Some(2), false)]
    {
        fixture.join(1, 0, 1, key);
        let warnings = fixture.topic.take_key_warnings().into_iter();
        assert_eq!(
            warnings.map(|(member, warning)| (member.name, warning)).collect::<Vec<_>>(),
            Vec::from_iter(is_reported.then(|| ("1".to_owned(), KeyWarning::Replaced))),
            "{key:?}"
        );
    }
}

#[test]
fn older_members_are_named() {
    let mut it = Fixture::new();
    for (pod, key) in [(1, Some(1)), (2, None)] {
        it.add(pod, 0, &[pod]);
        it.join(pod, 0, pod, key);
    }
    assert_eq!(it.topic.members_without_pair_keys().as_deref(), Some("`shop/2`"));
    it.join(2, 0, 2, Some(2));
    assert_eq!(it.topic.members_without_pair_keys(), None);
}
