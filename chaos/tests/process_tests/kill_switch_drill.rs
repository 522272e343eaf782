//! Tests kill switch drills under load and during elections.
//!
//! A drill is a self-test that opens a probe session, halts it and sends a call to every node.
//! Every running node must deny that call, and no call in the probe session may be allowed after
//! the halt.

use std::time::Duration;

use chaos::audit_checks;
use chaos::background_load::{Load, LoadConfig};
use chaos::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn drills_pass_under_load_and_during_elections() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "1000.00");
    // About 200 calls per second.
    let load = Load::start(
        &cluster,
        LoadConfig {
            agents: 8,
            pause: Duration::from_millis(40),
            cost_nanos: 1_000,
            repeat: false,
            settle: false,
        },
    );
    cluster.wait_for("the load to produce verdicts", || {
        (cluster.status(0, false)?["head_sequence"].as_u64()? > 300).then_some(())
    });
    // Add a policy rule to the default guard, so that the probe's calls also go through rule
    // evaluation.
    let rule = "[[rules]]\nid = \"no-wipe\"\neffect = \"deny\"\ntools = [\"wipe\"]";
    let guard = cluster.dir().join("default.toml");
    std::fs::write(&guard, rule).expect("the guard file should be writable");
    let put = [
        "guard",
        "set",
        "default",
        guard.to_str().expect("the path should be a valid string"),
    ];
    cluster.cli_json("admin", &put);
    let mut times = Vec::new();
    for round in 0..20 {
        let during_election = round == 7 || round == 14;
        let leader = cluster.wait_for_leader();
        let entry_node = (leader + 1) % 3;
        if during_election {
            cluster.kill(leader);
        }
        let drill_result = cluster.cli_json_on(
            entry_node,
            "cluster_operator",
            &["kill", "drill", "--timeout", "20s"],
        );
        assert_eq!(drill_result["passed"], true, "round {round}: {drill_result}");
        let nodes = drill_result["nodes"]
            .as_array()
            .expect("the result should list the nodes");
        assert_eq!(nodes.len(), 3, "{drill_result}");
        let denied = nodes
            .iter()
            .filter(|node| node["denied_after_ms"].as_f64().is_some());
        assert_eq!(
            denied.count(),
            if during_election { 2 } else { 3 },
            "{drill_result}"
        );
        times.push(
            nodes
                .iter()
                .map(|node| node["denied_after_ms"].clone())
                .collect::<Vec<_>>(),
        );
        if during_election {
            cluster.start(leader);
        }
    }
    let calls = load.stop().await;
    println!("milliseconds until each node denied the probe: {times:?}");
    let chain = cluster.converged_chains().remove(0);
    audit_checks::assert_responses_audited(&calls, &chain);
    let mut drills = 0;
    for engaged in chain.iter().filter(|entry| entry["kind"] == "halt_engaged") {
        let scope = engaged["detail"]["scope"].as_str();
        let session = scope
            .and_then(|scope| scope.strip_prefix("session/"))
            .expect("the halt should name the probe's session");
        // Sequence numbers start at 1, so this one is the index of the next entry.
        let from = usize::try_from(
            engaged["sequence"]
                .as_u64()
                .expect("the sequence number should be an integer"),
        )
        .expect("the index should fit in usize");
        let allowed_after_halt =
            audit_checks::verdicts(&chain[from..], "ALLOW").filter(|entry| entry["session_id"] == session);
        assert_eq!(
            allowed_after_halt.count(),
            0,
            "a call in {session} was allowed after the halt"
        );
        drills += 1;
    }
    assert!(drills >= 20, "only {drills} drills ran");
}
