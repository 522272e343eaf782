//! Tests that the parameters of a pending call are erased from every node's files after the
//! approver's decision, even if nodes crash in the meantime. The guard records no arguments.
//!
//! A pending call's parameters can be sensitive. The test puts a unique marker into them and
//! searches the nodes' files for it.

#![expect(
    clippy::expect_used,
    reason = "a failure in a test helper should fail the test"
)]

use std::process::Command;
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_requests::put_guard;
use haltgate_client::{Call, Registration, RunError, ToolOutput, request_id};
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_protocol::proto::shackle::v1 as sp;
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a unique random string. It uses unusual characters, so that RocksDB's compression stores
/// it literally and `grep` can find it.
pub fn unique_marker() -> String {
    let marker = request_id()
        .into_bytes()
        .into_iter()
        .map(|byte| char::from(b'G' + byte % 20));
    marker.collect()
}

/// Returns the files in the nodes' data directories and process logs that contain `marker`.
pub fn files_with(cluster: &Cluster, marker: &str) -> Vec<String> {
    let found = Command::new("grep")
        .args(["-rlaF", marker])
        .args((1..=cluster.len()).map(|node| cluster.dir().join(format!("data-{node}"))))
        .args((1..=cluster.len()).map(|node| cluster.dir().join(format!("node-{node}.log"))))
        .output()
        .expect("grep should run");
    // Ignore the exit status, because a file can be deleted during the search.
    let names = String::from_utf8(found.stdout).expect("the file names should be UTF-8");
    names.lines().map(str::to_owned).collect()
}

fn registration() -> Registration {
    Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    }
}

async fn snapshot(cluster: &Cluster, node: usize) {
    let request = admin::ClusterSnapshotRequest {
        request_id: request_id(),
    };
    let pool = cluster.pool_on(node, "admin");
    pool.call(&request, WAIT_TIMEOUT)
        .await
        .expect("the snapshot should be built");
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_params_are_erased_after_decision() {
    let mut cluster = Cluster::launch(3, "[raft]\nsnapshot_every = 100000\nretained_entries = 100\n");
    cluster.set_budget("org/acme", "1000.00");
    let require_approval = sp::GuardConfig {
        hitl_mode: Some(sp::HitlMode::HitlAlways.into()),
        record_arguments: Some(sp::RecordArguments::None.into()),
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", require_approval).await;
    // The tool name is stored permanently. Finding it later shows that the search covers logs,
    // tables and snapshots.
    let tool = unique_marker();

    for (round, action) in ["approve", "reject", "modify"].into_iter().enumerate() {
        let (original, replacement) = (unique_marker(), unique_marker());
        let agent = cluster.client_on(round, "agent").timeout(WAIT_TIMEOUT);
        let guarded = agent
            .guarded(&registration())
            .await
            .expect("the session should be registered");
        let call = Call::new(&tool, json!({ "iban": original })).wait_for_approval(WAIT_TIMEOUT);
        let running = tokio::spawn(async move {
            let echo_tool = |params: Value| async move { Ok::<_, std::fmt::Error>(ToolOutput::new(params)) };
            guarded.run(call, echo_tool).await
        });
        let approval = cluster.wait_for("an open approval", || {
            let open = cluster.cli_json_on(round, "approver", &["approvals", "list"]);
            let open = open.as_array()?.iter().find(|row| row["status"] == "pending")?;
            Some(open["approval"].as_str()?.to_owned())
        });
        cluster.wait_for("the parameters to reach every node", || {
            (files_with(&cluster, &original).len() == 3).then_some(())
        });

        // One node builds a snapshot and crashes while it has the parameters. Another node misses
        // the decision.
        let (killed, offline) = ((round + 1) % 3, (round + 2) % 3);
        snapshot(&cluster, killed).await;
        cluster.kill(killed);
        cluster.start(killed);
        cluster.kill(offline);
        let modified_params = json!({ "iban": replacement }).to_string();
        let mut decide = vec!["approvals", action, &approval, "--timeout", "20s"];
        if action == "modify" {
            decide.extend(["--params", &modified_params]);
        }
        cluster.cli_json_on(round, "approver", &decide);
        let result = running.await.expect("the agent task should not panic");
        match action {
            "approve" => assert_eq!(
                result.expect("the approved call should run"),
                json!({ "iban": original })
            ),
            "modify" => assert_eq!(
                result.expect("the modified call should run"),
                json!({ "iban": replacement })
            ),
            _ => assert!(matches!(&result, Err(RunError::Denied { .. })), "{result:?}"),
        }
        cluster.start(offline);
        for marker in [&original, &replacement] {
            cluster.wait_for("the parameters to be erased", || {
                files_with(&cluster, marker).is_empty().then_some(())
            });
        }

        // The parameters must not reappear after another snapshot and a crash of all nodes.
        for node in 0..3 {
            snapshot(&cluster, node).await;
        }
        for node in 0..3 {
            cluster.kill(node);
        }
        for marker in [&original, &replacement] {
            assert_eq!(
                files_with(&cluster, marker),
                Vec::<String>::new(),
                "after {action}"
            );
        }
        let with_tool = files_with(&cluster, &tool);
        for node in 1..=3 {
            for dir in ["log/", "state-1/", "snapshot/"] {
                let dir = format!("data-{node}/{dir}");
                assert!(
                    with_tool.iter().any(|file| file.contains(&dir)),
                    "the search did not find the tool name in {dir}: {with_tool:?}"
                );
            }
        }
        for node in 0..3 {
            cluster.start(node);
        }
        cluster.wait_for_leader();
    }
}
