//! Tests that discarded keys are erased from the key servers' memory.

use crds::admin::request::RekeyRequest;
use key_servers::member::Member;
use key_servers::process::{Processes, policy, wait_for_keys};
use key_servers::waiting::{TEST_TIMEOUT, wait_until};

/// Length of a traffic key in bytes, excluding the salt.
const KEY_LEN: usize = 32;

#[tokio::test]
#[ignore = "needs root"]
async fn replaced_traffic_key_is_erased_from_all_key_servers() {
    let servers = Processes::prepare(3).start_all().await;
    let client = servers.client(&[0, 1, 2]);
    let mut policy = policy("voice", 7);
    (policy.activation_delay_ms, policy.deactivation_delay_ms) = (1_000, 1_000);
    client.put_group(&policy).await.expect("accepted");
    wait_for_keys(&client, "voice").await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &[0x0c; 32], 7, servers.ike_address(1));
    let registered = |member: &Member| member.registrations == 1;
    member.run_until("it is registered", registered).await;

    let copies = |index: usize| -> usize {
        let keys = member.keys.values();
        keys.map(|key| servers.count_in_memory(index, &key.material[..KEY_LEN])).sum()
    };
    for index in 0..3 {
        assert!(copies(index) >= member.keys.len(), "key server {index}");
    }
    let replace = RekeyRequest { replace: true, ..RekeyRequest::default() };
    client.rekey("voice", &replace).await.expect("committed");
    for index in 0..3 {
        let what = format!("key server {index} has erased the old keys, within {TEST_TIMEOUT:?}");
        wait_until(&what, || (copies(index) == 0).then_some(())).await;
    }
}
