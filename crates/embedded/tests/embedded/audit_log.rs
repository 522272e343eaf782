//! Tests that the audit log is complete, signed and bounded.

use std::path::Path;
use std::process::Command;

use haltgate_audit::{Entry, KeyRing, Kind, Start, Unsealed, Verifier};
use haltgate_embedded::{Builder, Decision, Haltgate, UNAVAILABLE};
use haltgate_protocol::audit_export::{Line, unhex_array};

use crate::fixture::{TIMEOUT, call, run, start};

/// Enough calls to fill several seals.
const CALLS: u32 = 100;

/// Produces entries of many kinds, including two verdicts for each call.
async fn record(builder: Builder) -> Haltgate {
    let builder = builder
        .budget("5".parse().unwrap())
        .guard_toml("approvals.hitl_mode = 'always'");
    let (haltgate, session) = start(builder.on_approval(|_| Decision::Approve)).await;
    for number in 0..CALLS {
        run(&session, call(number, "0.01").wait_for_approval(TIMEOUT))
            .await
            .unwrap();
    }
    haltgate.engage_kill_switch("test").unwrap();
    haltgate.release_kill_switch("test").unwrap();
    session.end().await.unwrap();
    haltgate
}

/// Verifies an export, and returns the number of its verdicts.
fn verify(export: &[u8], key: &str, unsealed: Unsealed) -> u32 {
    let mut keys = KeyRing::default();
    keys.trust(unhex_array(key, "key").unwrap(), "").unwrap();
    let mut verifier = Verifier::new(Start::Genesis, keys);
    let (mut verdicts, mut key_lines) = (0, Vec::new());
    for line in str::from_utf8(export).unwrap().lines() {
        assert!(key_lines.is_empty(), "the key must be the last line");
        match serde_json::from_str(line).unwrap() {
            Line::Entry(entry) => {
                let entry = Entry::try_from(*entry).unwrap();
                verdicts += u32::from(entry.kind == Kind::Verdict);
                verifier.push_entry(&entry).unwrap();
            }
            Line::Seal(seal) => verifier.push_seal(&seal.try_into().unwrap()).unwrap(),
            Line::Key(line) => key_lines.push(line.public_key),
        }
    }
    verifier.finish(unsealed).unwrap();
    assert_eq!(key_lines, [key]);
    verdicts
}

fn export(haltgate: &Haltgate) -> Vec<u8> {
    let mut export = Vec::new();
    haltgate.export_audit(&mut export).unwrap();
    export
}

#[tokio::test]
async fn log_in_memory_is_complete_and_signed() {
    let haltgate = record(Haltgate::builder()).await;
    assert_eq!(
        verify(&export(&haltgate), &haltgate.public_key(), Unsealed::Refuse),
        2 * CALLS
    );
}

#[tokio::test]
async fn file_is_signed_when_the_library_is_dropped_and_is_never_overwritten() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("audit.jsonl");
    let (haltgate, session) = start(Haltgate::builder().audit_file(&path)).await;
    let key = haltgate.public_key();
    run(&session, call(1, "0")).await.unwrap();
    assert_eq!(verify(&export(&haltgate), &key, Unsealed::Refuse), 1);
    run(&session, call(2, "0")).await.unwrap();
    drop((haltgate, session));
    Haltgate::builder().audit_file(&path).build().unwrap_err();
    assert_eq!(verify(&std::fs::read(&path).unwrap(), &key, Unsealed::Refuse), 2);
}

#[tokio::test]
async fn full_log_denies_calls_and_loses_no_entries() {
    let (haltgate, session) = start(Haltgate::builder().audit_memory_limit(20_000)).await;
    let mut allowed = 0;
    while run(&session, call(allowed, "0")).await.is_ok() {
        allowed += 1;
        assert!(allowed < 1_000, "the log has no limit");
    }
    assert_eq!(run(&session, call(0, "0")).await.unwrap_err(), UNAVAILABLE);
    assert!(allowed > 0);
    assert_eq!(
        verify(&export(&haltgate), &haltgate.public_key(), Unsealed::Refuse),
        allowed
    );
}

#[tokio::test]
#[ignore = "needs the haltgate binary; set HALTGATE_BIN to its path"]
async fn command_line_verifies_and_replays_both_kinds_of_log() {
    let directory = tempfile::tempdir().unwrap();
    let (streamed, exported) = (
        directory.path().join("streamed"),
        directory.path().join("exported"),
    );
    let with_file = record(Haltgate::builder().audit_file(&streamed)).await;
    with_file.flush().unwrap();
    let in_memory = record(Haltgate::builder()).await;
    std::fs::write(&exported, export(&in_memory)).unwrap();
    let verify = |path: &Path, signer: &Haltgate| {
        let mut command = Command::new(std::env::var("HALTGATE_BIN").unwrap());
        let command = command.args(["audit", "verify", "--replay", "--key", &signer.public_key()]);
        command.arg(path).status().unwrap().success()
    };
    assert!(verify(&streamed, &with_file));
    assert!(verify(&exported, &in_memory));
    assert!(!verify(&exported, &with_file));
}
