//! Checks that key servers and members start with the data and configuration files that each
//! release wrote.

use std::fs;
use std::process::Command;

use crds::admin::request::RekeyRequest;
use e2e::compatibility::releases;
use e2e::rig::{Rig, example_path};
use serde_json::{Value, json};
use testbed::admin::LabAdminClient;
use testbed::state::Lab;

const MEMBERS: [&str; 2] = ["m-1", "m-2"];

/// Returns the groups of the key server `server` in the format of `groups.json`.
fn groups_json(rig: &Rig, server: &str) -> anyhow::Result<Value> {
    let admin = LabAdminClient::new(&rig.lab.name)?;
    let mut groups = Vec::new();
    for group in admin.fetch_status(rig.lab.node(server)?)?.groups {
        let evicted = admin.call_primary_key_server(&rig.lab, "branch", async |client| {
            client.evicted(&group.name).await
        })?;
        groups.push(json!({
            "name": group.name,
            "groupId": group.group_id,
            "members": group.members,
            "signingKey": group.signing_key.map(|key| key.fingerprint),
            "evicted": evicted.into_iter().map(|it| it.identity).collect::<Vec<_>>(),
        }));
    }
    Ok(groups.into())
}

#[test]
#[ignore = "needs root"]
fn loads_data_and_configuration_of_every_release() {
    for release in releases().expect("releases") {
        println!("{}", release.display());
        // Start a new lab to get a network and unexpired certificates.
        let mut rig = Rig::up(&example_path("quickstart.yaml"), "stored", Some(2)).expect("lab");
        rig.kill_key_servers().expect("killed");
        let directory = rig.lab.name.directory();
        for member in MEMBERS {
            rig.kill(member).expect("killed");
        }
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(release.join("lab.tar.gz"));
        processes::run(tar.current_dir(&directory)).expect("unpacked");
        let old = fs::read(directory.join("lab.json")).expect("lab.json");
        let old: Lab = serde_json::from_slice(&old).expect("the record of the old lab");
        assert_eq!(old.key_servers().count(), 3);
        rig.lab.save().expect("saved");

        let servers: Vec<String> = rig.lab.key_servers().map(|it| it.name.clone()).collect();
        for server in &servers {
            rig.start(server).expect("started");
        }
        let expected = fs::read(release.join("groups.json")).expect("groups.json");
        let expected: Value = serde_json::from_slice(&expected).expect("JSON");
        for server in &servers {
            Rig::wait_for(server, std::time::Duration::from_secs(60), || {
                let found = groups_json(&rig, server)?;
                anyhow::ensure!(found == expected, "{found} instead of {expected}");
                Ok(Some(()))
            })
            .expect("the stored groups");
        }

        for member in MEMBERS {
            let file = &rig.lab.node(member).expect("a member").configuration;
            let text = fs::read_to_string(file).expect("a configuration");
            let text = text.replace(&format!("/getvpn-lab/{}/", old.name), "/getvpn-lab/stored/");
            fs::write(file, text).expect("written");
            rig.start(member).expect("started");
        }
        for member in MEMBERS {
            rig.heal(member).expect("registered");
        }
        rig.rekey_and_wait(&RekeyRequest::default()).expect("a rekey");
        assert_eq!(rig.ping_all().expect("pings"), (2, 2));
    }
}
