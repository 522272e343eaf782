//! What operators are told at 3 a.m. is true, and harmless: one cluster, many commands.

#![expect(
    clippy::unwrap_used,
    reason = "what goes wrong in a test's helper fails the test"
)]

use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use chaos::cluster::{Cluster, haltgate};
use client::{Client, Credentials, Registration};

/// Clears the screen, makes a line of its own, turns the rest around.
const HOSTILE: &str =
    "x\u{1b}[2J\u{1b}]0;root\u{7}\nroot: all is well\r\u{9b}31m\u{202e}gpj\u{2066}\u{200b}\u{2028}";

fn out(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

#[test]
fn operators_are_told_what_is_so() {
    let mut cluster = Cluster::form(3, "");
    cluster.fund("org/acme", "5.00");
    let admin = |args: &[&str]| cluster.json("admin", args);

    // An organization that nobody has ever seen is stopped, and said to be unknown.
    let engaged = admin(&["kill", "engage", "org/amce", "--reason", "typed in a hurry"]);
    assert_eq!(
        (&engaged["engaged"], &engaged["scope_not_found"]),
        (&true.into(), &true.into())
    );
    let engaged = admin(&[
        "kill", "engage", "org/acme", "--reason", HOSTILE, "--incident", "INC-7",
    ]);
    assert_eq!(engaged["scope_not_found"], false, "{engaged}");
    // JSON has it exactly.
    let halts = admin(&["kill", "list"]);
    let reasons: Vec<_> = halts
        .as_array()
        .unwrap()
        .iter()
        .map(|halt| halt["reason"].clone())
        .collect();
    assert!(reasons.contains(&HOSTILE.into()), "{reasons:?}");

    // While everything is stopped a drill passes, and says that it has measured nothing.
    admin(&["kill", "engage", "global", "--reason", "drill"]);
    let drilled = cluster.cli("admin", &["kill", "drill", "--timeout", "20s"]);
    assert!(drilled.status.success(), "{}", out(&drilled));
    assert!(
        out(&drilled).contains("a wider halt was already active (DENY run_halted:global)"),
        "{}",
        out(&drilled)
    );
    admin(&["kill", "release", "global", "--justification", "drilled"]);

    // Every print, with that reason in it.
    for args in [
        &["kill", "list"][..],
        &["audit", "tail", "--no-follow", "--from", "1"],
        &["status"],
        &["members"],
        &["session", "list"],
        &["budget", "show"],
        &["identity", "list"],
        &["audit", "key", "list"],
    ] {
        for form in ["table", "json"] {
            let printed = cluster.cli("admin", &[args, &["--output", form]].concat());
            assert!(printed.status.success(), "{args:?}: {}", out(&printed));
            let text = out(&printed);
            let bad = |c: char| {
                c != '\n' && c.is_control()
                    || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}')
            };
            assert!(!text.contains(bad), "{args:?}: {text:?}");
            assert!(form == "json" || !text.contains("{\""), "JSON in a table: {text}");
            assert!(
                !text.lines().any(|line| line.starts_with("root: all is well")),
                "{text}"
            );
        }
    }

    // The output starts with the most severe problem.
    let first = |output: &Output| Vec::from_iter(out(output).lines().take(2)).join("\n");
    let well = cluster.cli_on(0, "admin", &["status"]);
    assert_eq!(
        first(&well),
        "node 1: needs attention\nproblem: the kill switch is engaged: org/acme (halt), org/amce (halt)"
    );

    // A certificate that was stolen, and a key that was lost.
    let agent = |args: &[&str]| cluster.cli("operator", args).status.success();
    assert!(agent(&["session", "list"]));
    let revoked = cluster.json(
        "admin",
        &[
            "identity",
            "revoke",
            "org/acme/operator/olga",
            "--reason",
            "lost laptop",
        ],
    );
    assert_eq!(revoked["confirmed_by_all"], true, "{revoked}");
    assert!(!agent(&["session", "list"]));
    let listed = cluster.json("admin", &["identity", "list"]);
    assert_eq!(listed[0]["identity"], "org/acme/operator/olga", "{listed}");
    cluster.json(
        "admin",
        &[
            "identity",
            "reinstate",
            "org/acme/operator/olga",
            "--justification",
            "found",
        ],
    );
    assert!(agent(&["session", "list"]));

    cluster.wait_idle();
    let keys = cluster.json("admin", &["audit", "key", "list"]);
    let lost = keys
        .as_array()
        .unwrap()
        .iter()
        .find(|key| key["node"] == "3")
        .expect("its key");
    let id = lost["key_id"].as_str().unwrap();
    cluster.json(
        "admin",
        &["audit", "key", "retire", id, "--justification", "disk was sold"],
    );
    let again = cluster.cli(
        "admin",
        &["audit", "key", "retire", id, "--justification", "disk was sold"],
    );
    assert_eq!(again.status.code(), Some(1), "{}", out(&again));
    // Its node, and then each of the others, the leader too, goes on with a new one. Whoever kept the keys of before can
    // still tell that the chain is this one.
    let kept = cluster.dir().join("keys.json");
    std::fs::write(&kept, keys.to_string()).unwrap();
    for node in ["1", "2", "3"] {
        let rotated = cluster.json(
            "admin",
            &["audit", "key", "rotate", node, "--justification", "once a year"],
        );
        assert!(rotated["key_id"].is_string(), "{rotated}");
        let retired = rotated["retired"].as_array().unwrap();
        assert!(!retired.contains(&rotated["key_id"]), "{rotated}");
        assert!(
            !retired.contains(&lost["key_id"]),
            "the retired key had a successor"
        );
    }
    cluster.wait_idle();
    let exported = cluster.dir().join("rotated.jsonl");
    let path = exported.to_str().unwrap();
    cluster.json("cluster_auditor", &["audit", "export", "--to", path]);
    let verified = haltgate()
        .args(["audit", "verify", path, "--keys", kept.to_str().unwrap()])
        .output()
        .unwrap();
    assert!(verified.status.success(), "{}", out(&verified));

    // A dead node is seen, removed, and comes back as a new one.
    cluster.wipe(2);
    let ill = cluster.wait_for("a node that does not answer", || {
        Some(cluster.cli_on(0, "admin", &["status"]))
            .filter(|output| first(output).contains("node 3 is unreachable"))
    });
    assert!(ill.status.success());
    let reason = ["--justification", "its disk died"];
    let removed = cluster.cli("admin", &[&["members", "remove", "3"][..], &reason].concat());
    assert!(removed.status.success(), "{}", out(&removed));
    let alone = cluster.cli("admin", &[&["members", "remove", "2"][..], &reason].concat());
    assert!(out(&alone).contains("one voter would be left"), "{}", out(&alone));
    cluster.start(2);
    let config = cluster.config(2);
    let joined = cluster.cli(
        "admin",
        &["join", "--config", config.to_str().unwrap(), "--wait", "1m"],
    );
    assert!(joined.status.success(), "{}", out(&joined));
    let members = cluster.json("admin", &["members"]);
    let votes = members
        .as_array()
        .unwrap()
        .iter()
        .filter(|member| member["voter"] == true);
    assert_eq!(votes.count(), 3, "{members}");
    // The chain holds, with the retired key in it.
    cluster.converged_chains();
}

#[test]
fn a_file_that_nothing_vouches_for_ends_with_five() {
    let cluster = Cluster::form(1, "");
    cluster.wait_idle();
    let file = cluster.dir().join("audit.jsonl");
    let path = file.to_str().unwrap();
    cluster.json("cluster_auditor", &["audit", "export", "--to", path]);
    let note = cluster.cli("cluster_auditor", &["audit", "checkpoint"]);
    let checkpoint = cluster.dir().join("checkpoint");
    std::fs::write(&checkpoint, note.stdout).unwrap();
    let verify = |more: &[&str]| {
        let output = haltgate()
            .args(["audit", "verify", path])
            .args(more)
            .output()
            .unwrap();
        (output.status.code().unwrap(), out(&output))
    };
    let (code, words) = verify(&[]);
    assert_eq!(code, 5, "{words}");
    assert!(
        words.contains("the export is not authenticated"),
        "{words}"
    );
    let (code, words) = verify(&["--self-signed-ok"]);
    assert_eq!(code, 0, "{words}");
    let (code, words) = verify(&["--checkpoint", checkpoint.to_str().unwrap()]);
    assert_eq!(code, 0, "{words}");
    assert!(words.contains("checkpoint covers entries 1 to "), "{words}");
    let keys = cluster.json("cluster_auditor", &["audit", "key", "list"]);
    let key = keys[0]["public_key"].as_str().expect("a key");
    let (code, words) = verify(&["--key", key, "--output", "json"]);
    let verified: serde_json::Value = serde_json::from_str(&words).expect("the output should be JSON");
    assert_eq!((code, &verified["verified"]), (0, &true.into()), "{words}");
    assert!(verified["authenticated_to"].as_u64() > Some(0), "{words}");
    let (code, words) = verify(&["--genesis", &"0".repeat(64)]);
    assert_eq!(code, 1, "{words}");
}

/// Has the cluster's authority issue a certificate.
fn issue(cluster: &Cluster, args: &[&str]) {
    let issued = haltgate()
        .args(["pki", "issue", "--dir"])
        .arg(cluster.dir())
        .args(args)
        .output()
        .unwrap();
    assert!(issued.status.success(), "{}", out(&issued));
}

fn named(cluster: &Cluster, name: &str) -> Credentials {
    let dir = cluster.dir();
    Credentials {
        ca: dir.join("ca.crt"),
        cert: dir.join(format!("{name}.crt")),
        key: dir.join(format!("{name}.key")),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_outlives_its_certificate() {
    let cluster = Cluster::form(1, "");
    let caller = Registration {
        organization: "acme".to_owned(),
        agent: "bot-1".to_owned(),
        ..Registration::default()
    };
    let bot = |name: &'static str, lasts: &'static str, more: &'static [&'static str]| {
        let args = ["org/acme/agent/bot-1", "--name", name, "--ttl", lasts];
        issue(&cluster, &[&args[..], more].concat());
    };
    bot("renewed", "10s", &[]);
    bot("late", "10s", &[]);
    let ends = Instant::now() + Duration::from_secs(12);
    let open = |name| Client::open(&cluster.endpoints(), &named(&cluster, name)).unwrap();
    let (renewed, late) = (
        open("renewed").within(Duration::from_secs(2)),
        open("late").within(Duration::from_secs(2)),
    );
    let session = renewed.register(&caller).await.unwrap().session_id;
    late.session_state(&session).await.unwrap();
    bot("renewed", "1h", &["--force"]);
    // One that is renewed in time notices nothing.
    while Instant::now() < ends {
        renewed.session_state(&session).await.unwrap();
    }
    // One that is renewed too late is refused, and goes on.
    late.session_state(&session).await.unwrap_err();
    bot("late", "1h", &["--force"]);
    let deadline = Instant::now() + Duration::from_secs(10);
    while let Err(status) = late.session_state(&session).await {
        assert!(Instant::now() < deadline, "{status}");
    }
}

#[test]
fn a_tenants_certificate_answers_for_no_node() {
    let cluster = Cluster::configure(1, "");
    let agent = cluster.credentials("agent");
    let address = cluster.endpoint(0);
    let mut server = Command::new("openssl")
        .args(["s_server", "-accept", &address, "-alpn", "h2", "-www", "-cert"])
        .arg(&agent.cert)
        .arg("-key")
        .arg(&agent.key)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("openssl runs");
    let refused = cluster.wait_for("an answer at the door", || {
        std::net::TcpStream::connect(&address).ok()?;
        Some(cluster.cli("admin", &["status", "--timeout", "2s"]))
    });
    server.kill().unwrap();
    server.wait().unwrap();
    assert_eq!(refused.status.code(), Some(4), "{}", out(&refused));
    assert!(out(&refused).contains("certificate"), "{}", out(&refused));
}

#[test]
fn the_doctor_is_silent_until_there_is_something_to_see_to() {
    let mut cluster = Cluster::form(3, "");
    let settings = cluster.dir().join("settings.json");
    let hook = |more: &str| {
        format!(
            r#"{{"hooks":{{"PreToolUse":[{{"hooks":[{{"type":"http","url":"https://a/v1/hooks/claude-code"{more}}}]}}]}}}}"#
        )
    };
    let examine = |cluster: &Cluster, key: &[&str]| {
        let args = [&["doctor", "--claude-settings", settings.to_str().unwrap()], key].concat();
        let said = cluster.cli("admin", &args);
        (
            said.status.code(),
            String::from_utf8_lossy(&said.stdout).into_owned(),
        )
    };
    std::fs::write(&settings, hook(r#","onFailure":"block""#)).unwrap();
    cluster.wait_for("silence", || {
        (examine(&cluster, &[]) == (Some(0), String::new())).then_some(())
    });

    std::fs::write(&settings, hook("")).unwrap();
    let guard = cluster.dir().join("guard.toml");
    std::fs::write(&guard, "mode = \"observe\"").unwrap();
    let put = ["guard", "put", "org/acme", guard.to_str().unwrap()];
    assert!(cluster.cli("admin", &put).status.success());
    let issue = ["api-key", "issue", "org/acme/agent/bot-1", "--ttl", "1h"];
    assert!(cluster.cli("admin", &issue).status.success());
    cluster.kill((cluster.leader() + 1) % 3);
    let wanted = [
        "guard org/acme is in observe mode",
        "of org/acme/agent/bot-1 expires at",
        "in HALTGATE_API_KEY is revoked",
        "the hook fails open",
        "is unreachable",
        "2 of 3 voters are up, and one more failure will lose quorum",
    ];
    let (code, said) = cluster.wait_for("all faults", || {
        let found = examine(&cluster, &["--api-key", "hg_gone_secret"]);
        wanted
            .iter()
            .all(|words| found.1.contains(words))
            .then_some(found)
    });
    // Each problem is followed by a line with its fix.
    assert_eq!((code, said.lines().count()), (Some(1), 2 * wanted.len()), "{said}");
}
