//! Tests `haltgate status check`, which diagnoses configuration problems.

use chaos::cluster::Cluster;

#[test]
fn status_check_prints_only_problems() {
    let mut cluster = Cluster::launch(3, "");
    let settings = cluster.dir().join("settings.json");
    // Returns Claude Code settings with a hook that calls Haltgate. `extra` adds JSON fields to the
    // hook.
    let hook = |extra: &str| {
        format!(
            r#"{{"hooks":{{"PreToolUse":[{{"hooks":[{{"type":"command","command":"$HOME/bin/haltgate hook claude-code"{extra}}}]}}]}}}}"#
        )
    };
    let run_status_check = |cluster: &Cluster, key: &[&str]| {
        let args = [
            &["status", "check", "--claude-settings", settings.to_str().unwrap()],
            key,
        ]
        .concat();
        let output = cluster.cli("admin", &args);
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        )
    };
    std::fs::write(&settings, hook(r#","onFailure":"block""#)).unwrap();
    cluster.wait_for("`status check` to report no problems", || {
        (run_status_check(&cluster, &[]) == (Some(0), String::new())).then_some(())
    });

    // Create the problems that `expected` lists. Without `onFailure`, the hook lets a tool run when
    // its command fails. A guard (a set of limits) in observe mode does not enforce its
    // limits.
    std::fs::write(&settings, hook("")).unwrap();
    let guard = cluster.dir().join("guard.toml");
    std::fs::write(&guard, "mode = \"observe\"").unwrap();
    let put = ["guard", "set", "org/acme", guard.to_str().unwrap()];
    assert!(cluster.cli("admin", &put).status.success());
    let issue = [
        "access",
        "api-key",
        "issue",
        "org/acme/agent/bot-1",
        "--ttl",
        "1h",
    ];
    assert!(cluster.cli("admin", &issue).status.success());
    cluster.kill((cluster.wait_for_leader() + 1) % 3);
    let expected = [
        "guard org/acme is in observe mode",
        "of org/acme/agent/bot-1 expires at",
        "in HALTGATE_API_KEY is revoked",
        "the hook fails open",
        "is unreachable",
        "2 of 3 voters are up, and one more failure will lose quorum",
    ];
    let (code, output) = cluster.wait_for("`status check` to report all problems", || {
        let found = run_status_check(&cluster, &["--api-key", "hg_gone_secret"]);
        expected
            .iter()
            .all(|text| found.1.contains(text))
            .then_some(found)
    });
    // Each problem is followed by a line with its fix.
    assert_eq!(
        (code, output.lines().count()),
        (Some(1), 2 * expected.len()),
        "{output}"
    );
}
