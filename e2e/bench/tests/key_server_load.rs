//! Runs the load generator against real key servers with a small number of members. The tests check
//! counts, not timings.

use std::path::Path;
use std::time::Duration;

use benchmarks::load::credentials::MemberAuthMethod;
use benchmarks::load::servers::GroupOptions;
use benchmarks::load::{registrations, rekey};
use gikev2::exchange::proposal::KeyExchangeChoice;

const MEMBER_COUNT: usize = 50;

fn registration_plan(servers: usize, authentication: MemberAuthMethod) -> registrations::Plan {
    let bin_dir = Path::new(env!("CARGO_BIN_EXE_getvpn-load")).parent();
    registrations::Plan {
        members: MEMBER_COUNT,
        servers,
        authentication,
        key_exchange: KeyExchangeChoice::X25519MlKem768,
        concurrency: 20,
        timeout: Duration::from_secs(300),
        bin_dir: bin_dir.expect("a directory").to_owned(),
        measure_idle: false,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_registers_once_and_acknowledges_every_rekey() {
    let plan = rekey::Plan {
        registrations: registration_plan(1, MemberAuthMethod::PreSharedKey),
        settings: GroupOptions::default(),
        rekeys: 3,
        interval: Duration::ZERO,
    };
    let mut reported_rekeys = 0;
    let report = rekey::run(&plan, |_, _| reported_rekeys += 1).await.expect("the load test runs");
    let registered = &report.registrations;
    assert!(registered.is_success(), "{registered}");
    assert_eq!(registered.registrations.latencies.len(), MEMBER_COUNT);
    assert_eq!((reported_rekeys, report.rekeys.len()), (3, 3));
    for rekey in &report.rekeys {
        assert_eq!(rekey.recipients, MEMBER_COUNT, "{rekey}");
        assert_eq!(rekey.members.latencies.len(), MEMBER_COUNT, "{rekey}");
        assert_eq!(rekey.members.key_sets, 1, "{rekey}");
        assert_eq!(rekey.lost(), 0, "{rekey}");
    }
    assert!(report.is_success());
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_certificates_register_at_three_key_servers_and_hold_the_same_keys() {
    let report = registrations::run(&registration_plan(3, MemberAuthMethod::Certificate))
        .await
        .expect("the load test runs");
    assert!(report.is_success(), "{report}");
    assert_eq!((report.servers, report.listed), (3, MEMBER_COUNT));
}

// GET VPN row 32
#[tokio::test(flavor = "multi_thread")]
async fn registration_storm_loses_no_member_with_psk_or_certificates() {
    const STORM_MEMBER_COUNT: usize = 200;
    for authentication in [MemberAuthMethod::PreSharedKey, MemberAuthMethod::Certificate] {
        let storm = registrations::Plan {
            members: STORM_MEMBER_COUNT,
            concurrency: STORM_MEMBER_COUNT,
            ..registration_plan(1, authentication)
        };
        let report = registrations::run(&storm).await.expect("the load test runs");
        // Print the registration rate. `docs/benchmarks.md` lists the rates of both methods on an
        // idle machine.
        println!("{report}");
        assert!(report.is_success(), "{report}");
        assert_eq!(report.registrations.latencies.len(), STORM_MEMBER_COUNT, "{report}");
        assert_eq!(report.listed, STORM_MEMBER_COUNT, "{report}");
    }
}
