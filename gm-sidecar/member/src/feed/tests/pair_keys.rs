use crds::member_config::network_policies::Allowed;
use crds::pair_keys::{Owner, PeerKey, PublicKey};

use super::*;
use crate::test_support::test_pod::Fate::Dropped;

#[test]
#[ignore = "needs root"]
fn the_next_owner_of_an_address_inherits_neither_its_permission_nor_its_flows() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        let peer = address(PEER);
        let allowed = Allowed {
            networks: vec![peer.into()],
            owners: [(peer, vec![Owner(1)])].into(),
            ..Allowed::default()
        };
        // The member gets no further configuration.
        pod.feed.set_network_policies(Some(NetworkPolicies {
            ingress: None,
            egress: Some(vec![allowed]),
        }));
        for (owner, expected) in [(1, Encrypted), (2, Dropped)].repeat(50) {
            let key = PeerKey { owner: Owner(owner.into()), key: PublicKey([owner; 33]) };
            pod.change(|it| it.keys = [(peer.into(), key)].into());
            conntrack::for_each(|it| assert_ne!(it.original.destination, Some(peer)))
                .expect("listed");
            assert_eq!(pod.send(&socket(), PEER), expected);
        }
    });
}
