//! Tests of member registration against key server processes over real sockets.

use std::net::{Ipv4Addr, SocketAddr};

use crds::admin::request::{DepartedRequest, RekeyRequest};
use key_servers::member::Member;
use key_servers::process::{
    Processes, policy, rekey_after_failover, start_with_voice_group, wait_for_keys,
};
use key_servers::waiting::{poll_until, retry_until, wait_until};
use nix::sys::signal::Signal;

const KEY: [u8; 32] = [0x0c; 32];

#[tokio::test]
async fn a_member_registers_anywhere_and_is_rekeyed_across_the_loss_of_the_primary() {
    let mut servers = Processes::prepare(3);
    for index in 0..3 {
        servers.start(index);
    }
    for index in 0..3 {
        servers.wait_until_ready(index).await;
    }
    let client = servers.client(&[1, 2, 0]);
    client.put_group(&policy("voice", 7)).await.expect("accepted");
    for index in 0..3 {
        wait_for_keys(&servers.client(&[index]), "voice").await;
    }
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &KEY, 7, servers.ike_address(2));
    member.run_until("it is registered", |member| member.registrations == 1).await;
    assert_eq!(member.sender_ids.len(), 1);
    // A replica responds from its local state, which may briefly lag behind the key server that
    // registered the member.
    let rows = poll_until("the member is listed", async || {
        let rows = client.members("voice").await.expect("members");
        (!rows.is_empty()).then_some(rows)
    })
    .await;
    assert_eq!(rows.len(), 1);
    assert_eq!(rows[0].identity, "FQDN:m-1.member.getvpn");
    assert_eq!(rows[0].key_server, "ks-2");

    client.rekey("voice", &RekeyRequest::default()).await.expect("committed");
    member.run_until("it has the first rekey", |member| member.rekeys.len() == 1).await;
    servers.stop(0, Signal::SIGKILL);
    rekey_after_failover(&client).await;
    member.run_until("it has the second rekey", |member| member.rekeys.len() == 2).await;
    assert_eq!(member.registrations, 1, "a failover must not cause re-registration");

    // ks-1 rejects registrations until it learns of the new primary.
    servers.wait_until_ready(1).await;
    // A restarted member must not get the same Sender-ID again.
    let mut again = Member::new().await;
    again.register("m-1.member.getvpn", &KEY, 7, servers.ike_address(1));
    again.run_until("it is registered", |member| member.registrations == 1).await;
    assert_ne!(again.sender_ids, member.sender_ids);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_key_server_behaves_the_same_on_ports_500_848_and_4500() {
    // Move this thread to a new network namespace, where the well-known ports are free.
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace");
    processes::run(std::process::Command::new("ip").args(["link", "set", "lo", "up"]))
        .expect("loopback");
    let address = Ipv4Addr::LOCALHOST;
    let ports = [500, 848, 4500];
    let mut servers = Processes::prepare_on_standard_ports(address);
    let client = start_with_voice_group(&mut servers).await;
    let mut members = Vec::new();
    for (number, port) in (1..).zip(ports) {
        let server = SocketAddr::from((address, port));
        let mut member = Member::new().await;
        member.register(&format!("m-{number}.member.getvpn"), &KEY, 7, server);
        member.run_until("it is registered", |member| member.registrations == 1).await;
        members.push((member, server));
    }
    let spis = members[0].0.received_spis.clone();
    assert!(!spis.is_empty());
    assert!(members.iter().all(|(member, _)| member.received_spis == spis));

    client.rekey("voice", &RekeyRequest::default()).await.expect("committed");
    for (member, server) in &mut members {
        member.run_until("it has the rekey", |member| member.rekeys.len() == 1).await;
        assert_eq!(
            member.rekeyed_from,
            Some(*server),
            "the rekey must come from the address used for registration"
        );
    }
    retry_until("all members have acknowledged", async || {
        let rows = client.members("voice").await.expect("members");
        assert_eq!(rows.len(), 3);
        let all = rows.iter().all(|row| row.last_acknowledgement_unix_ms.is_some());
        all.then_some(()).ok_or(rows)
    })
    .await;
    // Requests on the IKE SA use the same port too. The SA expires after ten idle seconds, so
    // register again just before leaving.
    for (number, (member, server)) in (1..).zip(&mut members) {
        member.register(&format!("m-{number}.member.getvpn"), &KEY, 7, *server);
        member.run_until("it is registered again", |member| member.registrations == 2).await;
        assert!(member.leave(7), "{server}");
        member.run_until("it has left", |member| member.has_left).await;
    }
    retry_until("no member is listed", async || {
        let rows = client.members("voice").await.expect("members");
        rows.is_empty().then_some(()).ok_or(rows)
    })
    .await;
}

#[tokio::test]
async fn member_reported_as_departed_is_removed() {
    let mut servers = Processes::prepare(1);
    let client = start_with_voice_group(&mut servers).await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &KEY, 7, servers.ike_address(0));
    member.run_until("it is registered", |member| member.registrations == 1).await;
    drop(member);
    let rows = client.members("voice").await.expect("members");
    assert_eq!(rows.len(), 1);
    let departed_request = |registration_id: &str| DepartedRequest {
        registration_ids: vec![registration_id.to_owned()],
    };
    for unknown_id in ["ffffffffffffffff", "m-1.member.getvpn"] {
        let result = client.report_departed("voice", &departed_request(unknown_id)).await;
        result.expect("unknown IDs are ignored");
    }
    assert_eq!(client.members("voice").await.expect("members"), rows);
    let request = departed_request(&rows[0].registration_id);
    let result = client.report_departed("voice", &request).await;
    result.expect("committed");
    assert!(client.members("voice").await.expect("members").is_empty());
}

// GET VPN row 21
#[tokio::test]
async fn wrong_key_and_unknown_group_are_rejected_and_counted() {
    let mut servers = Processes::prepare(1);
    let client = start_with_voice_group(&mut servers).await;
    let mut member = Member::new().await;
    member.register("m-1.member.getvpn", &[1; 32], 7, servers.ike_address(0));
    member.run_until("it is refused", |member| member.has_failed()).await;
    member.register("m-2.member.getvpn", &KEY, 8, servers.ike_address(0));
    member.run_until("it is refused", |member| member.has_failed()).await;
    assert_eq!(member.registrations, 0);
    // The key server responds before it updates the metrics, so poll.
    wait_until("both are counted", || {
        let metrics = servers.get(0, "/metrics");
        let counted = |reason: &str| {
            let line = format!("getvpn_registration_rejected_total{{reason=\"{reason}\"}} 1");
            metrics.contains(&line)
        };
        (counted("authentication") && counted("group_not_found")).then_some(())
    })
    .await;
    assert!(client.members("voice").await.expect("members").is_empty());
}
