//! Tests that a key server exits on a full disk instead of acknowledging unpersisted writes, and
//! recovers once space is freed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::cluster::PATIENCE;
use crate::support::process::{Processes, keyed, policy};
use crds::admin::request::RekeyRequest;
use keyserver::volume::Room;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A small tmpfs mount.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn on(directory: &Path) -> Self {
        std::fs::create_dir_all(directory).expect("a directory");
        let none = None::<&Path>;
        let options = Some("size=8m,mode=0700");
        mount(none, directory, Some("tmpfs"), MsFlags::empty(), options).expect("mounted");
        Self(directory.to_owned())
    }

    fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    /// Fills the disk until only `bytes` bytes are free.
    fn leave(&self, octets: u64) {
        let free = Room::of(&self.0).expect("mounted").free;
        let filler = vec![0_u8; usize::try_from(free - octets).expect("a small disk")];
        std::fs::write(self.filler(), filler).expect("there is room");
    }

    /// Fills the disk completely.
    fn fill(&self) {
        let mut file = std::fs::File::create(self.filler()).expect("a file");
        for size in [64 << 10, 4096, 1] {
            let block = vec![0_u8; size];
            while file.write_all(&block).is_ok() {}
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_disk_ends_the_key_server_with_its_name_and_nothing_is_lost() {
    let mut servers = Processes::prepare(1);
    let disk = SmallDisk::on(&servers.data(0));
    servers.start(0);
    servers.ready(0).await;
    let client = servers.client(&[0]);
    client
        .put_group(&policy("voice", 7))
        .await
        .expect("accepted");
    let before = keyed(&client, "voice").await;

    // The key server warns before the disk is completely full.
    disk.leave(400 << 10);
    servers.logged(0, "volume_nearly_full").await;
    let volume = client.status().await.expect("status").volume;
    assert!(
        volume.is_some_and(|volume| volume.nearly_full),
        "{volume:?}"
    );
    assert!(
        servers
            .get(0, "/metrics")
            .contains("getvpn_keyserver_volume_free_octets ")
    );
    let checked = keyserver::process::check(&servers.configuration(0)).expect("usable");
    assert!(
        checked.contains("of 8.0 MiB are free; free up space"),
        "{checked}"
    );

    disk.fill();
    let deadline = runtime::clock::now() + PATIENCE;
    while !servers.log(0).contains("no space left") {
        // Retry until the log reports the full disk. The database file may have free pages for a
        // few more writes, and a rekey can also fail for other reasons.
        let changed = client.rekey("voice", &RekeyRequest::default()).await;
        assert!(
            runtime::clock::now() < deadline,
            "the full disk was not logged: {changed:?} {}",
            servers.log(0)
        );
        if changed.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let status = servers.ended(0).await;
    assert_eq!(status.code(), Some(i32::from(runtime::exit::DISK)));
    println!(
        "{}",
        servers
            .log(0)
            .lines()
            .rfind(|line| line.contains("no space left"))
            .unwrap_or_default()
    );

    std::fs::remove_file(disk.filler()).expect("room");
    servers.start(0);
    servers.ready(0).await;
    let after = keyed(&servers.client(&[0]), "voice").await;
    assert_eq!(after.signing_key, before.signing_key);
    assert!(after.generation >= before.generation);
}
