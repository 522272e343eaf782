//! Tests full disks under load. The organization that fills them is refused before others. No
//! process exits, and the kill switch still works. The nodes recover automatically when space is
//! freed.
//!
//! The disks are 130 MB tmpfs mounts, so these tests need root.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a failure in a test helper should fail the test"
)]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::Cluster;
use rustix::fs::FallocateFlags;

const CONFIG: &str = "[raft]\nsnapshot_every = 2000\nretained_entries = 1000000\n";
const MOUNT_OPTIONS: &str = "size=130m";
/// The space that another program is assumed to use on each disk. The load fills the rest.
const BALLAST_BYTES: u64 = 60 << 20;
/// Free space that is too little for any call. The minimum is a fifth of the disk.
const BELOW_MINIMUM_BYTES: u64 = 18 << 20;

/// A tmpfs mount that is unmounted when it is dropped.
struct Tmpfs<'p>(&'p Path);

impl<'p> Tmpfs<'p> {
    fn mount_at(path: &'p Path) -> Self {
        std::fs::create_dir_all(path).expect("the directory should be created");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", MOUNT_OPTIONS, "haltgate-test"])
            .arg(path)
            .output()
            .expect("mount should run");
        assert!(
            mounted.status.success(),
            "this test needs root to mount a tmpfs: {}",
            String::from_utf8_lossy(&mounted.stderr)
        );
        Self(path)
    }

    /// Allocates `BALLAST_BYTES`, so that the load fills the disk sooner.
    fn add_ballast(&self) {
        let file = std::fs::File::create(self.0.join("ballast")).expect("the file should be writable");
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES)
            .expect("the ballast should fit on the disk");
    }

    /// Takes all but `left` bytes of the space that is free now. It does not take the space that the
    /// nodes release in response.
    fn fill(&self, left: u64) {
        let file = std::fs::File::create(self.0.join(format!("filling-{left}")))
            .expect("the file should be writable");
        let take_all = || {
            let stats = rustix::fs::statvfs(self.0).expect("statvfs should succeed");
            rustix::fs::fallocate(
                &file,
                FallocateFlags::empty(),
                0,
                (stats.f_bavail * stats.f_frsize).saturating_sub(left).max(1),
            )
        };
        // Retry, because the nodes are writing concurrently.
        assert!(
            (0..1_000).any(|_| take_all().is_ok()),
            "the disk cannot be filled"
        );
    }

    /// Removes the files that this test created.
    fn free_space(&self) {
        for name in ["ballast", "filling-0", &format!("filling-{BELOW_MINIMUM_BYTES}")] {
            std::fs::remove_file(self.0.join(name)).expect("the file should be removed");
        }
    }
}

impl Drop for Tmpfs<'_> {
    fn drop(&mut self) {
        // Unmount lazily, so that the directory can be removed even if a node still has open files.
        let _ignored = Command::new("umount").arg("--lazy").arg(self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_survive_separate_full_disks() {
    let mut cluster = Cluster::configure(3, CONFIG);
    let dir = cluster.dir().to_owned();
    let paths: Vec<_> = (1..=3).map(|node| dir.join(format!("data-{node}"))).collect();
    let disks: Vec<_> = paths.iter().map(|path| Tmpfs::mount_at(path)).collect();
    cluster.start_and_init();
    disks.iter().for_each(Tmpfs::add_ballast);
    run_full_disk_scenario(
        &mut cluster,
        |left| disks.iter().for_each(|disk| disk.fill(left)),
        || disks.iter().for_each(Tmpfs::free_space),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_survive_shared_full_disk() {
    let mut cluster = Cluster::configure(3, CONFIG);
    let shared = cluster.dir().join("disk");
    let disk = Tmpfs::mount_at(&shared);
    for node in 0..3 {
        let path = cluster.config(node);
        let text = std::fs::read_to_string(&path).expect("the configuration should be readable");
        std::fs::write(
            &path,
            text.replace("data_dir = \"data-", "data_dir = \"disk/data-"),
        )
        .expect("the write should succeed");
    }
    cluster.start_and_init();
    run_full_disk_scenario(
        &mut cluster,
        |left| disk.fill(left),
        || {
            let grown = Command::new("mount")
                .args(["-o", "remount,size=400m"])
                .arg(disk.0)
                .status();
            assert!(grown.expect("mount should run").success());
        },
    )
    .await;
}

/// Runs a load until it is refused, fills the disks, and checks that the kill switch still works.
/// `fill_up` must take all but the given bytes, and `free_space` must make space available again.
async fn run_full_disk_scenario(cluster: &mut Cluster, fill_up: impl Fn(u64), free_space: impl FnOnce()) {
    cluster.set_budget("org/acme", "1000000.00");
    let load = Load::start(
        cluster,
        LoadConfig {
            agents: 64,
            pause: Duration::ZERO,
            cost_nanos: 1_000,
            repeat: false,
            settle: true,
        },
    );
    let started = Instant::now();
    // Returns the reason why a node is not ready, if that reason is a storage problem.
    let storage_failure = |cluster: &Cluster, node| {
        let not_ready = cluster.status(node, false)?["not_ready"].clone();
        let first = not_ready.as_array()?.first()?.as_str()?.to_owned();
        first.starts_with("storage: ").then_some(first)
    };
    // The time to fill a disk depends on the machine, so each wait only requires progress.
    let free_bytes = |cluster: &Cluster| cluster.metric(0, "haltgate_disk_free_bytes");
    let mut lowest_free_bytes = f64::INFINITY;
    let is_refusing = |cluster: &Cluster| {
        (0..3).any(|node| cluster.metric(node, "haltgate_rate_limited_total{limit=\"disk\"}") > Some(0.0))
    };
    while !is_refusing(cluster) {
        lowest_free_bytes = cluster.wait_for("the load to use more disk space", || {
            let free = free_bytes(cluster)?;
            (free < lowest_free_bytes - 1e6 || is_refusing(cluster)).then_some(free)
        });
    }
    assert_eq!(registration_error(cluster, "other", "globex").await, None);
    fill_up(BELOW_MINIMUM_BYTES);
    for node in 0..3 {
        let reason = cluster.wait_for("the node to report a full disk", || {
            storage_failure(cluster, node)
        });
        println!("node {}, after {:?}: {reason}", node + 1, started.elapsed());
    }
    for number in 0..20 {
        let started = Instant::now();
        let scope = format!("org/org-{number}");
        cluster.cli_json(
            "cluster_operator",
            &["kill", "engage", &scope, "--reason", "full disks"],
        );
        assert!(
            started.elapsed() < Duration::from_secs(2),
            "too slow: took {:?}",
            started.elapsed()
        );
    }
    // Another program takes all remaining space. Admin commands still succeed, because the nodes
    // have reserved disk space for them.
    fill_up(0);
    for number in 0..20 {
        let scope = format!("org/late-{number}");
        cluster.cli_json(
            "cluster_operator",
            &[
                "kill",
                "engage",
                &scope,
                "--reason",
                "no space left",
                "--timeout",
                "20s",
            ],
        );
    }
    // Purging the logs can free enough space to admit agents briefly, so poll until they are
    // rejected.
    let started = Instant::now();
    loop {
        let error = registration_error(cluster, "other", "globex").await;
        if error.as_ref().is_some_and(|message| message.contains("storage")) {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(20), "{error:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // A node can restart on a full disk.
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    cluster.start(leader);
    cluster.wait_for("the restarted node", || storage_failure(cluster, leader));
    cluster.cli_json(
        "cluster_operator",
        &["kill", "engage", "org/late", "--reason", "full disks"],
    );
    for node in 0..3 {
        assert!(!cluster.has_exited(node), "{}", cluster.log_tail(node));
    }

    free_space();
    let freed_at = Instant::now();
    for node in 0..3 {
        cluster.wait_for("every node to serve again", || {
            (cluster.status(node, false)?["ready"] == true).then_some(())
        });
    }
    println!(
        "all nodes were ready {:?} after space was freed",
        freed_at.elapsed()
    );
    let calls = load.stop().await;
    let last = calls
        .iter()
        .flat_map(|call| &call.responses)
        .map(|record| record.returned);
    assert!(
        last.max() > Some(freed_at),
        "no call received a verdict after space was freed"
    );
    for node in 0..3 {
        assert!(!cluster.has_exited(node), "{}", cluster.log_tail(node));
    }
    cluster.wait_converged();
}

/// Tries to register a session, and returns the error message if that fails.
async fn registration_error(cluster: &Cluster, identity: &str, organization: &str) -> Option<String> {
    let registration = haltgate_client::Registration {
        organization: organization.to_owned(),
        agent: "bot-1".to_owned(),
        ..haltgate_client::Registration::default()
    };
    let agent = cluster.client(identity).timeout(Duration::from_secs(2));
    let error = agent.register(&registration).await.err()?;
    Some(error.to_string())
}
