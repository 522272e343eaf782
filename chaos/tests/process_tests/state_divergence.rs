//! Tests divergence detection. A node whose state differs from the others' stops serving within ten
//! seconds and reports the log index, while the other nodes keep serving.

#![expect(
    clippy::unwrap_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::time::{Duration, Instant};

use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::Cluster;
use rocksdb::{DB, IteratorMode, Options};

/// The column family of the state machine's rows, and the key prefix of the budget index (see
/// `crates/store/src/db_keys.rs`).
const ROWS: &str = "rows";
const BUDGET_INDEX: u8 = 183;

#[tokio::test(flavor = "multi_thread")]
async fn diverged_node_stops_serving_and_others_continue() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    cluster.wait_idle();
    let diverged = (cluster.wait_for_leader() + 1) % 3;
    // A node that is stopped gracefully writes its state to disk.
    cluster.terminate(diverged);
    // Without its budgets, this node reaches a different verdict for the next call.
    delete_budgets(&cluster, diverged);
    cluster.start(diverged);
    let load = Load::start(
        &cluster,
        LoadConfig {
            agents: 4,
            pause: Duration::from_millis(20),
            cost_nanos: 1_000,
            repeat: false,
            settle: false,
        },
    );
    let started = Instant::now();
    let reason = cluster.wait_for("the node to detect its divergence", || {
        let status = cluster.status(diverged, false)?;
        let reason = status["not_ready"].as_array()?.first()?.as_str()?.to_owned();
        reason.starts_with("diverged").then_some(reason)
    });
    println!("the node detected its divergence after {:?}", started.elapsed());
    assert!(reason.contains("log index "), "{reason}");
    assert_eq!(cluster.metric(diverged, "haltgate_out_of_service"), Some(1.0));

    // The node rejects everything except status requests. The other nodes keep returning verdicts.
    let listed = cluster.cli_on(diverged, "operator", &["kill", "list", "--timeout", "2s"]);
    assert!(!listed.status.success());
    let serving = (0..3).find(|node| *node != diverged).unwrap();
    let head = || cluster.status(serving, false)?["head_sequence"].as_u64();
    let before = cluster.wait_for("the head sequence number", head);
    cluster.wait_for("more verdicts", || (head()? > before + 100).then_some(()));
    for node in (0..3).filter(|node| *node != diverged) {
        let status = cluster.status(node, false).unwrap();
        assert_eq!(status["ready"], true, "{status}");
    }
    load.stop().await;
}

fn delete_budgets(cluster: &Cluster, node: usize) {
    let path = cluster.dir().join(format!("data-{}/state-1", node + 1));
    let families = DB::list_cf(&Options::default(), &path).unwrap();
    let db = DB::open_cf(&Options::default(), &path, families).unwrap();
    let rows = db.cf_handle(ROWS).unwrap();
    let keys: Vec<Box<[u8]>> = db
        .iterator_cf(rows, IteratorMode::Start)
        .map(|item| item.unwrap().0)
        .filter(|key| key.first() == Some(&BUDGET_INDEX))
        .collect();
    assert!(!keys.is_empty(), "no budget rows were found");
    for key in keys {
        db.delete_cf(rows, key).unwrap();
    }
}
