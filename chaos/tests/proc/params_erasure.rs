//! The arguments of a call that waited for people leave no trace: once it is decided they are in no file of any node,
//! whatever was killed meanwhile.

#![expect(
    clippy::expect_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::process::Command;
use std::time::Duration;

use chaos::cluster::Cluster;
use chaos::grpc_ops::put_guard;
use client::{Call, ToolOutput, RunError, Registration, request_id};
use serde_json::{Value, json};
use wire::proto::haltgate::admin::v1 as admin;
use wire::proto::shackle::v1 as sp;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Letters that stand nowhere else, and that no compression of tables can build from what is before them.
fn mark() -> String {
    let letters = request_id()
        .into_bytes()
        .into_iter()
        .map(|byte| char::from(b'G' + byte % 20));
    letters.collect()
}

/// The files below the nodes' data directories that have these letters in them, their own logs included.
fn files_with(cluster: &Cluster, letters: &str) -> Vec<String> {
    let found = Command::new("grep")
        .args(["-rlaF", letters])
        .args((1..=cluster.len()).map(|node| cluster.dir().join(format!("data-{node}"))))
        .args((1..=cluster.len()).map(|node| cluster.dir().join(format!("node-{node}.log"))))
        .output()
        .expect("grep runs");
    // A file may go while it is looked for.
    let names = String::from_utf8(found.stdout).expect("file names");
    names.lines().map(str::to_owned).collect()
}

fn bot() -> Registration {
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
    pool.call(&request, WAIT_TIMEOUT).await.expect("a snapshot");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_people_decided_about_is_in_no_file_afterwards() {
    let mut cluster = Cluster::form(3, "[raft]\nsnapshot_every = 100000\nretained_entries = 100\n");
    cluster.fund("org/acme", "1000.00");
    let always = sp::GuardConfig {
        hitl_mode: sp::HitlMode::HitlAlways.into(),
        ..sp::GuardConfig::default()
    };
    put_guard(&cluster, "org/acme", always).await;
    // What is recorded can be found: the search sees logs, tables and snapshots.
    let tool = mark();

    for (round, act) in ["approve", "reject", "modify"].into_iter().enumerate() {
        let (held, successor) = (mark(), mark());
        let agent = cluster.client_on(round, "agent").within(WAIT_TIMEOUT);
        let guarded = agent.guarded(&bot()).await.expect("the session should be registered");
        let call = Call::new(&tool, json!({ "iban": held })).wait_for_approval(WAIT_TIMEOUT);
        let running = tokio::spawn(async move {
            let ran = |params: Value| async move { Ok::<_, std::fmt::Error>(ToolOutput::new(params)) };
            guarded.run(call, ran).await
        });
        let approval = cluster.wait_for("an open approval", || {
            let open = cluster.json_on(round, "approver", &["approvals", "list"]);
            let open = open.as_array()?.iter().find(|row| row["status"] == "pending")?;
            Some(open["approval"].as_str()?.to_owned())
        });
        cluster.wait_for("the arguments on every node", || {
            (files_with(&cluster, &held).len() == 3).then_some(())
        });

        // One node builds a snapshot and dies while they are there, another misses the decision.
        let (killed, away) = ((round + 1) % 3, (round + 2) % 3);
        snapshot(&cluster, killed).await;
        cluster.kill(killed);
        cluster.start(killed);
        cluster.kill(away);
        let put_right = json!({ "iban": successor }).to_string();
        let mut decide = vec!["approvals", act, &approval, "--timeout", "20s"];
        if act == "modify" {
            decide.extend(["--params", &put_right]);
        }
        cluster.json_on(round, "approver", &decide);
        let ran = running.await.expect("the agent ends");
        match act {
            "approve" => assert_eq!(ran.expect("approved"), json!({ "iban": held })),
            "modify" => assert_eq!(ran.expect("put right"), json!({ "iban": successor })),
            _ => assert!(matches!(&ran, Err(RunError::Denied { .. })), "{ran:?}"),
        }
        cluster.start(away);
        for letters in [&held, &successor] {
            cluster.wait_for("no file with the arguments", || {
                files_with(&cluster, letters).is_empty().then_some(())
            });
        }

        // Nor after another snapshot, and after all were killed.
        for node in 0..3 {
            snapshot(&cluster, node).await;
        }
        for node in 0..3 {
            cluster.kill(node);
        }
        for letters in [&held, &successor] {
            assert_eq!(files_with(&cluster, letters), Vec::<String>::new(), "after {act}");
        }
        let with_tool = files_with(&cluster, &tool);
        for node in 1..=3 {
            for place in ["log/", "state-1/", "snapshot/"] {
                let place = format!("data-{node}/{place}");
                assert!(
                    with_tool.iter().any(|file| file.contains(&place)),
                    "nothing recorded is found in {place}: {with_tool:?}"
                );
            }
        }
        for node in 0..3 {
            cluster.start(node);
        }
        cluster.leader();
    }
}
