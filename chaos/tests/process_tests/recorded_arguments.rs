//! Tests recorded arguments on a cluster of three nodes, of which one is stopped at a time.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::process::Command;
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::{put_guard, register, search_call};
use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::{Value, json};

use crate::clock_skew::{HOUR, start_ahead};
use crate::params_erasure::{files_with, unique_marker};

const DAY: i64 = 24 * HOUR;

fn launch(settings: &str) -> Cluster {
    let cluster = Cluster::launch(3, settings);
    cluster.set_budget("org/acme", "5.00");
    cluster
}

/// Makes a call through `node` in a new session, and returns the response.
async fn call(cluster: &Cluster, node: usize, params: &Value) -> sp::PreExecResponse {
    let session = register(cluster, node, "agent", "bot-1", None).await;
    let request = sp::PreExecRequest {
        params_json: params.to_string().into_bytes(),
        secret_params: Vec::from_iter(params.get("iban").map(|_| "/iban".to_owned())),
        ..search_call(&session, 1)
    };
    let pool = cluster.pool_on(node, "agent");
    let response = pool.call(&request, Duration::from_secs(20)).await;
    response.expect("the call should get a verdict")
}

fn show(cluster: &Cluster, node: usize, selection: &[&str]) -> Value {
    let command = [&["session", "arguments", "show", "--timeout", "20s"], selection].concat();
    cluster.cli_json_on(node, "auditor", &command)
}

/// Waits until exactly these nodes have `marker` in their files, and only as recorded arguments.
fn wait_for_copies(cluster: &Cluster, marker: &str, nodes: &[usize]) {
    let dirs = Vec::from_iter(nodes.iter().map(|node| format!("data-{}/arguments/", node + 1)));
    cluster.wait_for(&format!("copies in {dirs:?} only"), || {
        let files = files_with(cluster, marker);
        let is_expected = |file: &String| dirs.iter().any(|dir| file.contains(dir));
        let has_copy = |dir: &String| files.iter().any(|file| file.contains(dir));
        (files.iter().all(is_expected) && dirs.iter().all(has_copy)).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn edited_refund_is_found_a_week_later_without_its_node_and_then_expires() {
    let mut cluster = launch("");
    let require_approval = sp::GuardConfig {
        hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", require_approval).await;
    let [order, edited_order, iban] = [(); 3].map(|()| unique_marker());

    // The third node misses the call and the decision, and catches up afterward.
    cluster.kill(2);
    let refund = json!({ "amount": 1250, "iban": iban, "order": order });
    let approval = call(&cluster, 0, &refund).await.approval_id;
    let edit = json!({ "amount": 900, "iban": "[masked: /iban]", "order": edited_order }).to_string();
    cluster.cli_json_on(
        0,
        "approver",
        &["approvals", "modify", &approval, "--params", &edit],
    );
    cluster.start(2);
    wait_for_copies(&cluster, &order, &[0, 1, 2]);
    cluster.wait_for("the edit to reach the third node", || {
        let files = files_with(&cluster, &edited_order);
        files
            .iter()
            .any(|file| file.contains("data-3/arguments/"))
            .then_some(())
    });

    // A backup contains neither version.
    let backup = cluster.dir().join("backup");
    cluster.cli_json("admin", &["cluster", "backup", &backup.to_string_lossy()]);
    let is_in_backup = |text: &str| {
        let search = Command::new("grep").args(["-rqaF", text]).arg(&backup).status();
        search.expect("grep should run").success()
    };
    assert!(is_in_backup(&approval) && !is_in_backup(&order) && !is_in_backup(&edited_order));

    (0..3).for_each(|node| cluster.kill(node));
    (1..3).for_each(|node| start_ahead(&mut cluster, node, 7 * DAY));
    let original = json!({ "amount": 1250, "iban": "[masked: /iban]", "order": order }).to_string();
    for node in 1..3 {
        let shown = show(&cluster, node, &["--approval", &approval]);
        assert_eq!(
            (&shown[0]["params"], &shown[0]["edited_params"]),
            (&json!(original), &json!(edit))
        );
    }
    assert!(
        files_with(&cluster, &iban)
            .iter()
            .all(|file| !file.contains("calls.sqlite"))
    );

    (1..3).for_each(|node| cluster.kill(node));
    (0..3).for_each(|node| start_ahead(&mut cluster, node, 31 * DAY));
    assert_eq!(show(&cluster, 0, &["--approval", &approval]), json!([]));
    wait_for_copies(&cluster, &order, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_reaches_a_stopped_node_and_is_not_undone_by_replication() {
    let mut cluster = launch("[guard]\naudit.record_arguments = 'all'\n");
    let [erased, kept, late] = [(); 3].map(|()| unique_marker());
    let erased_session = call(&cluster, 0, &json!({ "text": erased })).await.session_id;
    let kept_session = call(&cluster, 1, &json!({ "text": kept })).await.session_id;
    wait_for_copies(&cluster, &erased, &[0, 1, 2]);
    wait_for_copies(&cluster, &kept, &[0, 1, 2]);

    cluster.kill(2);
    let scope = format!("session/{erased_session}");
    let erase = [
        "session",
        "arguments",
        "erase",
        &scope,
        "--reason",
        "test",
        "--timeout",
        "20s",
    ];
    let response = cluster.cli_json_on(0, "admin", &erase);
    assert_eq!(
        (&response["erased_calls"], &response["unconfirmed_nodes"]),
        (&json!(1), &json!(["3"]))
    );
    assert!(
        files_with(&cluster, &erased)
            .iter()
            .all(|file| file.contains("data-3/"))
    );
    // Without its database, the first node copies all records again. The third node still offers the
    // erased one when it returns.
    cluster.kill(0);
    std::fs::remove_dir_all(cluster.dir().join("data-1/arguments")).expect("the database should exist");
    cluster.start(0);
    cluster.start(2);

    // Records are copied in order, so the first node has seen all earlier ones when it has this one.
    cluster.wait_for_leader();
    call(&cluster, 2, &json!({ "text": late })).await;
    wait_for_copies(&cluster, &late, &[0, 1, 2]);
    wait_for_copies(&cluster, &kept, &[0, 1, 2]);
    wait_for_copies(&cluster, &erased, &[]);
    for node in 0..3 {
        assert_eq!(show(&cluster, node, &[&erased_session]), json!([]));
        assert_eq!(
            show(&cluster, node, &[&kept_session])[0]["params"],
            json!({ "text": kept }).to_string()
        );
    }
}
