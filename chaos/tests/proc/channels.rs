//! Approval channels through the loss of a leader (docs/how-to/send-notifications.md).

use std::collections::BTreeMap;
use std::fs;

use chaos::cluster::Cluster;
use chaos::grpc_ops::{put_guard, register};
use serde_json::Value;
use wire::proto::shackle::v1 as sp;

/// The program that is told keeps the message, and takes the first leader with it: nobody wrote down that it was told.
#[test]
fn what_a_leader_has_told_as_it_died_the_next_one_tells_again() {
    let told = std::env::temp_dir().join(format!("haltgate-told-{}", std::process::id()));
    let _absent = fs::remove_dir_all(&told);
    fs::create_dir(&told).unwrap();
    let folder = told.display();
    let settings = format!(
        "[[channel]]\nname = \"on-call\"\n\
         to.command = [\"/bin/sh\", \"-c\", \"cat > {folder}/now; cat {folder}/now >> {folder}/all; \
         grep -q approval {folder}/now && mkdir {folder}/once && kill -9 $PPID; true\"]\n"
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = Cluster::form(3, &settings);
    cluster.fund("org/acme", "10.00");
    let asks = sp::GuardConfig {
        hitl_mode: sp::HitlMode::HitlAlways.into(),
        ..sp::GuardConfig::default()
    };
    runtime.block_on(put_guard(&cluster, "org/acme", asks));
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    let times = |kind: &str| -> BTreeMap<String, usize> {
        let mut times = BTreeMap::new();
        for line in fs::read_to_string(told.join("all")).unwrap_or_default().lines() {
            let message: Value = serde_json::from_str(line).unwrap();
            if message["type"] == kind {
                *times.entry(message["id"].to_string()).or_default() += 1;
            }
        }
        times
    };
    // A channel that is new hears of what happens from then on.
    cluster.wait_for("the channel", || {
        for order in ["engage", "release"] {
            let reason = if order == "engage" {
                "--reason"
            } else {
                "--justification"
            };
            cluster.cli_on(other, "admin", &["kill", order, "org/globex", reason, "drill"]);
        }
        (!times("halt.released").is_empty()).then_some(())
    });
    runtime.block_on(async {
        let session = register(&cluster, other, "agent", "bot-1", None).await;
        let call = sp::PreExecRequest {
            session_id: session,
            call_number: 1,
            tool_name: "pay".to_owned(),
            params_json: b"{}".to_vec(),
            nonce: client::nonce(),
            request_id: client::request_id(),
            ..sp::PreExecRequest::default()
        };
        let held = cluster.client_on(other, "agent").pre_exec(call).await.unwrap();
        assert_eq!(held.verdict(), sp::Verdict::Hitl);
    });
    cluster.wait_for("the leader's end", || cluster.has_exited(leader).then_some(()));
    let again = cluster.wait_for("the question again", || {
        let asked = times("approval.requested");
        asked.values().any(|times| *times > 1).then_some(asked)
    });
    assert_eq!(again.len(), 1, "one id: {again:?}");
    let before = times("halt.engaged").len();
    let stop = ["kill", "engage", "org/acme", "--reason", "runaway"];
    let stopped = cluster.cli_on(other, "admin", &stop);
    assert!(!stopped.stdout.is_empty(), "{stopped:?}");
    cluster.wait_for("the halt", || {
        (times("halt.engaged").len() > before).then_some(())
    });
    assert_eq!(
        times("approval.requested"),
        again,
        "what was taken is told no more"
    );
    fs::remove_dir_all(told).unwrap();
}
