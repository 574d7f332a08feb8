use crds::feed::{ListedPeer, PeerListId, Update};
use crds::member_config::network_policies::Allowed;
use crds::pair_keys::{Owner, PeerKey, PublicKey};

use super::*;
use crate::test_support::test_pod::Fate::{self, Dropped};

const OTHER: &str = "10.1.0.3";
const FIRST: PeerListId = PeerListId::from_bytes([1; 16]);
const SECOND: PeerListId = PeerListId::from_bytes([2; 16]);

fn allow(pod: &TestPod, rule: Allowed) {
    pod.feed
        .set_network_policies(Some(NetworkPolicies { ingress: None, egress: Some(vec![rule]) }));
    pod.flush();
}

fn listed(list: PeerListId) -> Allowed {
    Allowed { peer_list: Some(list), ..Allowed::default() }
}

fn peer(text: &str) -> ListedPeer {
    ListedPeer::new(address(text), Owner(1))
}

/// An empty `remove` stands for the whole list.
fn change_list(pod: &TestPod, list: PeerListId, remove: &[ListedPeer], add: Option<&[ListedPeer]>) {
    let mut update = Update::default();
    update.remove.peer_lists.insert(list, remove.iter().copied().collect());
    update.add.peer_lists.extend(add.map(|add| (list, add.iter().copied().collect())));
    assert!(pod.feed.handle_response(GROUP, Response::Update(update)));
    pod.flush();
}

fn fates(pod: &TestPod) -> [Fate; 2] {
    [PEER, OTHER].map(|to| pod.send(&socket(), to))
}

#[test]
#[ignore = "needs root"]
fn a_replaced_peer_changes_elements_but_no_rule() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER, OTHER]);
        allow(&pod, listed(FIRST));
        assert_eq!(fates(&pod), [Dropped; 2]);
        let rules = pod.kernel.desired_rules();
        change_list(&pod, FIRST, &[], Some(&[peer(PEER)]));
        assert_eq!(fates(&pod), [Encrypted, Dropped]);
        change_list(&pod, FIRST, &[peer(PEER)], Some(&[peer(OTHER)]));
        assert_eq!(fates(&pod), [Dropped, Encrypted]);

        let key = PeerKey { owner: Owner(2), key: PublicKey([2; 33]) };
        pod.change(|state| state.keys = [(address(OTHER).into(), key)].into());
        assert_eq!(fates(&pod), [Dropped; 2], "another pod has the address");
        assert_eq!(pod.kernel.desired_rules(), rules);
    });
}

#[test]
#[ignore = "needs root"]
fn an_edited_policy_drops_nothing_while_its_list_is_late() {
    in_new_netns(|| {
        let pod = TestPod::start(&[PEER, OTHER]);
        allow(&pod, listed(FIRST));
        change_list(&pod, FIRST, &[], Some(&[peer(PEER)]));
        change_list(&pod, FIRST, &[], None);
        allow(&pod, listed(SECOND));
        assert_eq!(fates(&pod), [Encrypted, Dropped]);
        change_list(&pod, SECOND, &[], Some(&[peer(PEER), peer(OTHER)]));
        assert_eq!(fates(&pod), [Encrypted; 2]);

        allow(&pod, listed(FIRST));
        pod.feed.update(|state| state.feed.handle_timeout(clock::now() + FORMER_MEMBER_TIMEOUT));
        pod.flush();
        assert_eq!(fates(&pod), [Dropped; 2], "a list that never comes is empty");
    });
}

#[test]
#[ignore = "needs root"]
fn a_named_port_is_each_peers_own_and_a_block_can_exclude_members() {
    in_new_netns(|| {
        let pod = TestPod::start(&[PEER, OTHER]);
        allow(&pod, Allowed { has_named_ports: true, ..listed(FIRST) });
        let mut peers = [peer(PEER), peer(OTHER)];
        peers[0].port = Some((Udp, 53));
        peers[1].port = Some((Udp, 5353));
        change_list(&pod, FIRST, &[], Some(&peers));
        assert_eq!(fates(&pod), [Encrypted, Dropped]);

        let networks = vec!["10.1.0.0/24".parse().expect("a network")];
        for (except_members, expected) in [(true, Dropped), (false, Encrypted)] {
            allow(
                &pod,
                Allowed { networks: networks.clone(), except_members, ..Allowed::default() },
            );
            assert_eq!(pod.send(&socket(), PEER), expected);
        }
    });
}
