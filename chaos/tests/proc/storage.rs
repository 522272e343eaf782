//! Full disks under load: no process ends, agents' calls are refused with the word storage, the kill switch still
//! answers, and with room made all serve by themselves.
//!
//! The disks are memory of 130 MB, mounted here: that needs root.

#![expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use chaos::cluster::Cluster;
use chaos::load::{Load, LoadConfig};
use rustix::fs::FallocateFlags;

const DISK: &str = "size=130m";
/// What somebody else has on such a disk; the load fills the rest.
const BALLAST_BYTES: u64 = 60 << 20;

/// A disk of memory; it goes with its value.
struct Mounted<'p>(&'p Path);

impl<'p> Mounted<'p> {
    fn at(path: &'p Path) -> Self {
        std::fs::create_dir_all(path).expect("the directory should be created");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", DISK, "haltgate-test"])
            .arg(path)
            .output()
            .expect("mount runs");
        assert!(
            mounted.status.success(),
            "this test mounts disks of memory, as root: {}",
            String::from_utf8_lossy(&mounted.stderr)
        );
        Self(path)
    }

    fn ballast(&self) {
        let file = std::fs::File::create(self.0.join("ballast")).expect("the file should be writable");
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES).expect("room for it");
    }

    /// Takes all that is free now, and not what is given back because of it.
    fn fill(&self) {
        let file = std::fs::File::create(self.0.join("filling")).expect("the file should be writable");
        let take_all = || {
            let found = rustix::fs::statvfs(self.0).expect("its figures");
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, found.f_bavail * found.f_frsize)
        };
        // The nodes write meanwhile.
        assert!(
            (0..1_000).any(|_| take_all().is_ok()),
            "the disk cannot be filled"
        );
    }

    /// Removes what is not the node's.
    fn empty(&self) {
        for name in ["ballast", "filling"] {
            std::fs::remove_file(self.0.join(name)).expect("what was put there");
        }
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        // Also where a node still has files open: the directory must be free to be removed.
        let _gone = Command::new("umount").arg("--lazy").arg(self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_full_disks_of_their_own_go_on() {
    let mut cluster = Cluster::configure(3, "[raft]\nsnapshot_every = 2000\nretained_entries = 1000000\n");
    let dir = cluster.dir().to_owned();
    let paths: Vec<_> = (1..=3).map(|node| dir.join(format!("data-{node}"))).collect();
    let disks: Vec<_> = paths.iter().map(|path| Mounted::at(path)).collect();
    cluster.start_and_init();
    disks.iter().for_each(Mounted::ballast);
    full_disks(
        &mut cluster,
        || disks.iter().for_each(Mounted::fill),
        || disks.iter().for_each(Mounted::empty),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_one_full_disk_go_on() {
    let mut cluster = Cluster::configure(3, "[raft]\nsnapshot_every = 2000\nretained_entries = 1000000\n");
    let shared = cluster.dir().join("disk");
    let disk = Mounted::at(&shared);
    for node in 0..3 {
        let path = cluster.config(node);
        let text = std::fs::read_to_string(&path).expect("a configuration");
        std::fs::write(
            &path,
            text.replace("data_dir = \"data-", "data_dir = \"disk/data-"),
        )
        .expect("it is written");
    }
    cluster.start_and_init();
    full_disks(
        &mut cluster,
        || disk.fill(),
        || {
            let grown = Command::new("mount")
                .args(["-o", "remount,size=400m"])
                .arg(disk.0)
                .status();
            assert!(grown.expect("mount runs").success());
        },
    )
    .await;
}

async fn full_disks(cluster: &mut Cluster, fill_up: impl FnOnce(), make_room: impl FnOnce()) {
    cluster.fund("org/acme", "1000000.00");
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
    let began = Instant::now();
    let says_storage = |cluster: &Cluster, node| {
        let not_ready = cluster.status(node, false)?["not_ready"].clone();
        let first = not_ready.as_array()?.first()?.as_str()?.to_owned();
        first.starts_with("storage: ").then_some(first)
    };
    // In two steps: on a busy machine it takes longer than one may.
    cluster.wait_for("a disk to be half full", || {
        (cluster.metric(0, "haltgate_disk_free_bytes")? < 60e6).then_some(())
    });
    for node in 0..3 {
        let reason = cluster.wait_for("its disk to be full", || says_storage(cluster, node));
        println!("node {}, after {:?}: {reason}", node + 1, began.elapsed());
    }
    for number in 0..20 {
        let asked = Instant::now();
        let scope = format!("org/org-{number}");
        cluster.json(
            "cluster_operator",
            &["kill", "engage", &scope, "--reason", "full disks"],
        );
        assert!(asked.elapsed() < Duration::from_secs(2), "{:?}", asked.elapsed());
    }
    // Somebody else takes all that is left: orders go on in the room that was kept for them.
    fill_up();
    for number in 0..20 {
        let scope = format!("org/late-{number}");
        cluster.json(
            "cluster_operator",
            &[
                "kill",
                "engage",
                &scope,
                "--reason",
                "no room at all",
                "--timeout",
                "20s",
            ],
        );
    }
    // What purged logs give back goes to somebody else's file: agents are refused for as long as that is so.
    let asked = Instant::now();
    loop {
        let refused = refusal(cluster).await;
        if refused.as_ref().is_some_and(|said| said.contains("storage")) {
            break;
        }
        assert!(asked.elapsed() < Duration::from_secs(20), "{refused:?}");
        // An address may register ten times a second.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // A node that dies now comes back.
    let leader = cluster.leader();
    cluster.kill(leader);
    cluster.start(leader);
    cluster.wait_for("the restarted node", || says_storage(cluster, leader));
    cluster.json(
        "cluster_operator",
        &["kill", "engage", "org/late", "--reason", "full disks"],
    );
    for node in 0..3 {
        assert!(!cluster.has_exited(node), "{}", cluster.log_tail(node));
    }

    make_room();
    let made = Instant::now();
    for node in 0..3 {
        cluster.wait_for("every node to serve again", || {
            (cluster.status(node, false)?["ready"] == true).then_some(())
        });
    }
    println!("all serve {:?} after room was made", made.elapsed());
    let asked = load.stop().await;
    let last = asked
        .iter()
        .flat_map(|call| &call.responses)
        .map(|answered| answered.returned);
    assert!(
        last.max() > Some(made),
        "no call was answered after room was made"
    );
    for node in 0..3 {
        assert!(!cluster.has_exited(node), "{}", cluster.log_tail(node));
    }
    cluster.wait_converged();
}

/// What an agent hears that asks now, if it is not served.
async fn refusal(cluster: &Cluster) -> Option<String> {
    let registration = client::Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..client::Registration::default()
    };
    let agent = cluster.client("agent").within(Duration::from_secs(2));
    let refused = agent.register(&registration).await.err()?;
    Some(refused.to_string())
}
