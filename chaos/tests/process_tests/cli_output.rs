//! Tests that CLI output and exit statuses are accurate, and that the output is safe to display on
//! a terminal.

use std::process::{Output, Stdio};

use chaos::cluster::{Cluster, haltgate};

use crate::cli_helpers::combined_output;

/// Text that clears the screen, sets the window title, forges a line and reverses the text
/// direction.
const HOSTILE: &str =
    "x\u{1b}[2J\u{1b}]0;root\u{7}\nroot: all is well\r\u{9b}31m\u{202e}gpj\u{2066}\u{200b}\u{2028}";

#[test]
fn command_fails_if_its_output_cannot_be_written() {
    let run = |stdout: Stdio| {
        let mut command = haltgate();
        command
            .args(["guard", "preset", "team"])
            .stdout(stdout)
            .output()
            .unwrap()
    };
    let disk_full = run(std::fs::File::create("/dev/full").unwrap().into());
    assert_eq!(disk_full.status.code(), Some(1));
    assert!(combined_output(&disk_full).contains("cannot write to standard output"));

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert_eq!(run(writer.into()).status.code(), Some(141));
}

#[test]
fn rate_limited_call_exits_with_status_4_and_a_hint() {
    let cluster = Cluster::launch(1, "[guard.sessions]\nmax_sessions_per_agent = 1\n");
    cluster.set_budget("org/acme", "5.00");
    let first = cluster.cli("agent", &["call", "search", "--session", "first"]);
    assert!(first.status.success(), "{first:?}");
    let limited = cluster.cli("agent", &["call", "search"]);
    assert_eq!(limited.status.code(), Some(4), "{limited:?}");
    assert!(combined_output(&limited).contains("--session NAME"));
}

#[test]
fn operator_commands_report_accurately_and_escape_output() {
    let mut cluster = Cluster::launch(3, "");
    cluster.set_budget("org/acme", "5.00");
    let admin = |args: &[&str]| cluster.cli_json("admin", args);

    // A halt on a misspelled organization is engaged, and the output reports the unknown scope.
    let engaged = admin(&["kill", "engage", "org/amce", "--reason", "typed in a hurry"]);
    assert_eq!(
        (&engaged["engaged"], &engaged["scope_not_found"]),
        (&true.into(), &true.into())
    );
    let engaged = admin(&[
        "kill",
        "engage",
        "org/acme",
        "--reason",
        HOSTILE,
        "--incident",
        "INC-7",
    ]);
    assert_eq!(engaged["scope_not_found"], false, "{engaged}");
    // JSON output preserves the reason exactly.
    let halts = admin(&["kill", "list"]);
    let reasons: Vec<_> = halts
        .as_array()
        .unwrap()
        .iter()
        .map(|halt| halt["reason"].clone())
        .collect();
    assert!(reasons.contains(&HOSTILE.into()), "{reasons:?}");

    // A drill is a self-test of the kill switch. During a global halt, it passes but reports that
    // calls were already denied.
    admin(&["kill", "engage", "global", "--reason", "drill"]);
    let drill = cluster.cli("admin", &["kill", "drill", "--timeout", "20s"]);
    assert!(drill.status.success(), "{}", combined_output(&drill));
    assert!(
        combined_output(&drill).contains("a wider halt was already active (DENY run_halted:global)"),
        "{}",
        combined_output(&drill)
    );
    admin(&["kill", "release", "global", "--reason", "drilled"]);

    // No command may print the hostile reason unescaped.
    for args in [
        &["kill", "list"][..],
        &["audit", "tail", "--no-follow", "--from", "1"],
        &["status"],
        &["cluster", "members"],
        &["session", "list"],
        &["budget", "list"],
        &["access", "identity", "list"],
        &["audit", "key", "list"],
    ] {
        for format in ["table", "json"] {
            let printed = cluster.cli("admin", &[args, &["--output", format]].concat());
            assert!(
                printed.status.success(),
                "{args:?}: {}",
                combined_output(&printed)
            );
            let text = combined_output(&printed);
            let is_unsafe = |c: char| {
                c != '\n' && c.is_control()
                    || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
            };
            assert!(!text.contains(is_unsafe), "{args:?}: {text:?}");
            assert!(
                format == "json" || !text.contains("{\""),
                "JSON in a table: {text}"
            );
            assert!(
                !text.lines().any(|line| line.starts_with("root: all is well")),
                "{text}"
            );
        }
    }

    // The output starts with the most severe problem.
    let summary = |output: &Output| Vec::from_iter(combined_output(output).lines().take(2)).join("\n");
    let status = cluster.cli_on(0, "admin", &["status"]);
    assert!(
        summary(&status).contains("; some calls are blocked"),
        "{status:?}"
    );
    assert!(combined_output(&status).contains("lift: haltgate kill release org/amce --reason TEXT"));

    // Revoke and reinstate an identity, and then retire a lost signing key.
    let operator_succeeds = |args: &[&str]| cluster.cli("operator", args).status.success();
    assert!(operator_succeeds(&["session", "list"]));
    let revoked = cluster.cli_json(
        "admin",
        &[
            "access",
            "identity",
            "revoke",
            "org/acme/operator/olga",
            "--reason",
            "lost laptop",
        ],
    );
    assert_eq!(revoked["confirmed_by_all"], true, "{revoked}");
    assert!(!operator_succeeds(&["session", "list"]));
    let listed = cluster.cli_json("admin", &["access", "identity", "list"]);
    assert_eq!(listed[0]["identity"], "org/acme/operator/olga", "{listed}");
    cluster.cli_json(
        "admin",
        &[
            "access",
            "identity",
            "reinstate",
            "org/acme/operator/olga",
            "--reason",
            "found",
        ],
    );
    assert!(operator_succeeds(&["session", "list"]));

    cluster.wait_idle();
    let keys = cluster.cli_json("admin", &["audit", "key", "list"]);
    let lost_key = keys
        .as_array()
        .unwrap()
        .iter()
        .find(|key| key["node"] == "3")
        .expect("node 3 should have a signing key");
    let id = lost_key["key_id"].as_str().unwrap();
    cluster.cli_json(
        "admin",
        &["audit", "key", "retire", id, "--reason", "disk was sold"],
    );
    let again = cluster.cli(
        "admin",
        &["audit", "key", "retire", id, "--reason", "disk was sold"],
    );
    assert_eq!(again.status.code(), Some(1), "{}", combined_output(&again));
    // Rotate the key of every node, including the leader. The chain can still be verified with the
    // keys from before the rotation.
    let pinned_keys = cluster.dir().join("keys.json");
    std::fs::write(&pinned_keys, keys.to_string()).unwrap();
    for node in ["1", "2", "3"] {
        let rotated = cluster.cli_json(
            "admin",
            &["audit", "key", "rotate", node, "--reason", "once a year"],
        );
        assert!(rotated["key_id"].is_string(), "{rotated}");
        let retired = rotated["retired"].as_array().unwrap();
        assert!(!retired.contains(&rotated["key_id"]), "{rotated}");
        assert!(
            !retired.contains(&lost_key["key_id"]),
            "the lost key should already have been replaced"
        );
    }
    cluster.wait_idle();
    let exported = cluster.dir().join("rotated.jsonl");
    let path = exported.to_str().unwrap();
    cluster.cli_json("cluster_auditor", &["audit", "export", "--to", path]);
    let verified = haltgate()
        .args(["audit", "verify", path, "--keys", pinned_keys.to_str().unwrap()])
        .output()
        .unwrap();
    assert!(verified.status.success(), "{}", combined_output(&verified));

    // A failed node is reported and removed, and then joins as a new member.
    cluster.wipe(2);
    let degraded = cluster.wait_for("status to report the unreachable node", || {
        Some(cluster.cli_on(0, "admin", &["status"]))
            .filter(|output| summary(output).contains("node 3 is unreachable"))
    });
    assert_eq!(degraded.status.code(), Some(7));
    let reason = ["--reason", "its disk died"];
    let removed = cluster.cli(
        "admin",
        &[&["cluster", "members", "remove", "3"][..], &reason].concat(),
    );
    assert!(removed.status.success(), "{}", combined_output(&removed));
    let second_removal = cluster.cli(
        "admin",
        &[&["cluster", "members", "remove", "2"][..], &reason].concat(),
    );
    assert!(
        combined_output(&second_removal).contains("one voter would be left"),
        "{}",
        combined_output(&second_removal)
    );
    cluster.start(2);
    let config = cluster.config(2);
    let joined = cluster.cli(
        "admin",
        &[
            "cluster",
            "join",
            "--config",
            config.to_str().unwrap(),
            "--wait",
            "1m",
        ],
    );
    assert!(joined.status.success(), "{}", combined_output(&joined));
    let members = cluster.cli_json("admin", &["cluster", "members"]);
    let voters = members
        .as_array()
        .unwrap()
        .iter()
        .filter(|member| member["voter"] == true);
    assert_eq!(voters.count(), 3, "{members}");
    // The chain still verifies, although it contains a retired key.
    cluster.converged_chains();
}

/// An audit export contains the keys that signed it. Verification needs a trust anchor from another
/// source, such as a known key or a checkpoint, unless `--self-signed-ok` is given.
#[test]
fn verify_without_trust_anchor_exits_with_status_5() {
    let cluster = Cluster::launch(1, "");
    cluster.wait_idle();
    let file = cluster.dir().join("audit.jsonl");
    let path = file.to_str().unwrap();
    cluster.cli_json("cluster_auditor", &["audit", "export", "--to", path]);
    // A checkpoint is a signed summary of the audit log.
    let note = cluster.cli("cluster_auditor", &["audit", "checkpoint"]);
    let checkpoint = cluster.dir().join("checkpoint");
    std::fs::write(&checkpoint, note.stdout).unwrap();
    let verify = |extra: &[&str]| {
        let output = haltgate()
            .args(["audit", "verify", path])
            .args(extra)
            .output()
            .unwrap();
        (output.status.code().unwrap(), combined_output(&output))
    };
    let (code, text) = verify(&[]);
    assert_eq!(code, 5, "{text}");
    assert!(text.contains("the export is not authenticated"), "{text}");
    let (code, text) = verify(&["--self-signed-ok"]);
    assert_eq!(code, 0, "{text}");
    let (code, text) = verify(&["--checkpoint", checkpoint.to_str().unwrap()]);
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("checkpoint covers entries 1 to "), "{text}");
    let keys = cluster.cli_json("cluster_auditor", &["audit", "key", "list"]);
    let key = keys[0]["public_key"]
        .as_str()
        .expect("the public key should be a string");
    let (code, text) = verify(&["--key", key, "--output", "json"]);
    let verified: serde_json::Value = serde_json::from_str(&text).expect("the output should be JSON");
    assert_eq!((code, &verified["verified"]), (0, &true.into()), "{text}");
    assert!(verified["authenticated_to"].as_u64() > Some(0), "{text}");
    // An incorrect hash for the first (genesis) entry fails the verification.
    let (code, text) = verify(&["--genesis", &"0".repeat(64)]);
    assert_eq!(code, 1, "{text}");
}
