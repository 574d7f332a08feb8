//! Tests that a key server exits on a full disk instead of acknowledging unpersisted writes, and
//! recovers once space is freed.

use std::io::Write;
use std::path::{Path, PathBuf};

use crds::admin::request::RekeyRequest;
use key_servers::process::{Processes, policy, wait_for_keys};
use key_servers::waiting::retry_until;
use keyserver::volume::DiskSpace;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// A small tmpfs mount.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn new(directory: &Path) -> Self {
        std::fs::create_dir_all(directory).expect("a directory");
        let none = None::<&Path>;
        let options = Some("size=8m,mode=0700");
        mount(none, directory, Some("tmpfs"), MsFlags::empty(), options).expect("mounted");
        Self(directory.to_owned())
    }

    fn filler_path(&self) -> PathBuf {
        self.0.join("filler")
    }

    /// Fills the disk until only `bytes` bytes are free.
    fn leave_free(&self, bytes: u64) {
        let free = DiskSpace::for_directory(&self.0).expect("mounted").free;
        let filler = vec![0_u8; usize::try_from(free - bytes).expect("a small disk")];
        std::fs::write(self.filler_path(), filler).expect("there is room");
    }

    /// Fills the disk completely.
    fn fill(&self) {
        let mut file = std::fs::File::create(self.filler_path()).expect("a file");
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
async fn key_server_exits_on_full_disk_without_losing_data() {
    let mut servers = Processes::prepare(1);
    let disk = SmallDisk::new(&servers.data_directory(0));
    servers.start(0);
    servers.wait_until_ready(0).await;
    let client = servers.client(&[0]);
    client.put_group(&policy("voice", 7)).await.expect("accepted");
    let before = wait_for_keys(&client, "voice").await;

    // The key server warns before the disk is completely full.
    disk.leave_free(400 << 10);
    servers.wait_for_log(0, "volume_nearly_full").await;
    let volume = client.status().await.expect("status").volume;
    assert!(volume.is_some_and(|volume| volume.nearly_full), "{volume:?}");
    assert!(servers.get(0, "/metrics").contains("getvpn_keyserver_volume_free_octets "));
    let checked = keyserver::process::check_configuration(&servers.config_path(0)).expect("usable");
    assert!(checked.contains("of 8.0 MiB are free; free up space"), "{checked}");

    disk.fill();
    // The database file may have free pages for a few more writes, and a rekey can also fail for
    // other reasons.
    retry_until("the full disk is logged", async || {
        let changed = client.rekey("voice", &RekeyRequest::default()).await;
        let is_logged = servers.log(0).contains("no space left");
        is_logged.then_some(()).ok_or(changed)
    })
    .await;
    let status = servers.wait_for_exit(0).await;
    assert_eq!(status.code(), Some(i32::from(runtime::exit::DISK_WRITE_FAILED)));
    println!(
        "{}",
        servers.log(0).lines().rfind(|line| line.contains("no space left")).unwrap_or_default()
    );

    std::fs::remove_file(disk.filler_path()).expect("room");
    servers.start(0);
    servers.wait_until_ready(0).await;
    let after = wait_for_keys(&servers.client(&[0]), "voice").await;
    assert_eq!(after.signing_key, before.signing_key);
    assert!(after.generation >= before.generation);
}
