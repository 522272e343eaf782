//! Tests `haltgate apply` and `haltgate apply --export` against a running cluster.

#![expect(
    clippy::unwrap_used,
    reason = "a failure in a test helper should fail the test"
)]

use chaos::cluster::Cluster;
use serde_json::Value;

use crate::runbook_helpers::run_expecting;

const TENANTS: &str = "[organizations.acme]
budget = 100
meters.daily = { amount = 10, period = 'day', time_zone = 'Europe/Berlin' }
guard.extends = ['team']
guards.research.guard.max_total_calls = 50
agents.bot-1 = { budget = 5, guard.parent_guard_id = 'research' }
";

/// Applies a configuration, and returns the number of differences.
fn apply(cluster: &Cluster, caller: &str, text: &str, flags: &[&str]) -> usize {
    let path = cluster.dir().join("tenants.toml");
    std::fs::write(&path, text).unwrap();
    let result = cluster.cli_json(
        caller,
        &[&["apply", "-f", path.to_str().unwrap()], flags].concat(),
    );
    result.get("changes").and_then(Value::as_array).unwrap().len()
}

#[test]
fn signed_apply_converges_and_keeps_spending() {
    let cluster = Cluster::launch(1, "");
    let run = |line| run_expecting(&cluster, line, 0);
    run("haltgate access command-signing set --require-signed-commands true --reason test");
    assert_eq!(apply(&cluster, "admin", TENANTS, &["--dry-run"]), 6);
    assert_eq!(apply(&cluster, "admin", TENANTS, &[]), 6);
    run("haltgate budget adjust org/acme/agent/bot-1 3 --reason test");
    let exported = run("haltgate apply --export");
    let head = cluster.wait_idle()["head_sequence"].clone();
    for text in [TENANTS, &exported, &run("haltgate apply --export --output json")] {
        assert_eq!(apply(&cluster, "admin", text, &["--prune"]), 0);
    }
    let invalid = "echo 'organizations = { a.budget = 1, z.budget = -1 }' | haltgate apply -f -";
    assert!(run_expecting(&cluster, invalid, 2).contains("organizations.z.budget"));
    assert_eq!(cluster.wait_idle()["head_sequence"], head);

    assert_eq!(apply(&cluster, "admin", "[organizations.other]", &[]), 0);
    assert_eq!(apply(&cluster, "admin", "[organizations.other]", &["--prune"]), 6);
    assert_eq!(apply(&cluster, "admin", TENANTS, &[]), 6);
    assert_eq!(run("haltgate apply --export"), exported);
    assert_eq!(
        cluster.cli_json("admin", &["budget", "show", "org/acme/agent/bot-1"])["spent"],
        "3.00"
    );
}

#[test]
fn tenant_can_apply_more_changes_than_its_rate_limit_permits_at_once() {
    let mut cluster = Cluster::launch(1, "");
    cluster.issue("olga", "org/acme/operator/olga");
    let agent = |number| format!("organizations.acme.agents.bot-{number}.budget = 1\n");
    let text = String::from_iter((0..400).map(agent));
    assert_eq!(apply(&cluster, "olga", &text, &[]), 400);
    assert_eq!(apply(&cluster, "olga", &text, &[]), 0);
}
