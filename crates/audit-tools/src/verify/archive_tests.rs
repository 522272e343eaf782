//! Tests the verification of an archive, alone and together with an export.

use haltgate_archive::{Location, ObjectStorage, Segment};
use haltgate_audit::{ChainHead, Entry, Seal, Unsealed, link};
use haltgate_protocol::audit_export::Line;
use serde_json::{Value, json};

use super::tamper_tests::{export, signer, text};
use super::{ExportChecker, TrustedInputs, with_archive};

/// Returns a log of 300 entries with a seal after every tenth one.
fn log() -> Vec<Value> {
    export(&[1, 2, 3].map(signer)).0
}

/// Returns an export that starts at the entry `from`.
fn export_from(from: u64) -> Vec<Value> {
    Vec::from_iter(
        log()
            .into_iter()
            .skip_while(|line| line["entry"]["sequence"] != from),
    )
}

fn trusted() -> TrustedInputs {
    TrustedInputs::keys([1, 2, 3].map(|number| signer(number).public()).to_vec())
}

/// Builds a segment. The entry `forged` is changed and the later links are recomputed, so that the
/// segment passes its own checks.
fn segment(from: u64, to: u64, forged: Option<u64>) -> Segment {
    let (mut segment, mut entries, mut head) = (Segment::default(), Vec::new(), ChainHead::empty("chain-1"));
    for line in log() {
        match serde_json::from_value(line).unwrap() {
            Line::Entry(line) => {
                let mut entry = Entry::try_from(*line).unwrap();
                if forged == Some(entry.sequence) {
                    entry.reason.push('x');
                }
                let linked = link(&head, entry);
                head = linked.head;
                entries.push(linked.entry);
            }
            Line::Seal(seal) if (from..=to).contains(&seal.to) => {
                segment.push(Seal::try_from(seal).unwrap(), std::mem::take(&mut entries))
            }
            Line::Seal(_) | Line::Key(_) => entries.clear(),
        }
    }
    segment
}

fn segments(ranges: &[(u64, u64)]) -> Vec<Segment> {
    Vec::from_iter(ranges.iter().map(|&(from, to)| segment(from, to, None)))
}

/// Returns the last authenticated entry, or the error message.
async fn verify(segments: Vec<Segment>, lines: Option<Vec<Value>>) -> Result<u64, String> {
    let dir = tempfile::tempdir().unwrap();
    let (location, file) = (
        Location::Directory(dir.path().into()),
        dir.path().join("live.jsonl"),
    );
    for segment in segments {
        ObjectStorage::open(&location)
            .unwrap()
            .put_segment(segment)
            .await
            .unwrap();
    }
    let file = lines.map(|lines| {
        std::fs::write(&file, text(&lines).join("\n")).unwrap();
        file.as_path()
    });
    let checker = ExportChecker::new(&trusted(), false).unwrap();
    let report = with_archive::verify(&location, file, &trusted(), checker, Unsealed::Refuse).await;
    report
        .map(|report| report.verified.anchored.to)
        .map_err(|error| error.to_string())
}

#[tokio::test]
async fn archive_and_export_verify_as_one_chain() {
    let archive = segments(&[(1, 50), (1, 100), (51, 70), (71, 200)]);
    assert_eq!(verify(archive.clone(), None).await, Ok(200));
    for from in [1, 95, 200, 201] {
        assert_eq!(
            verify(archive.clone(), Some(export_from(from))).await,
            Ok(300),
            "{from}"
        );
    }
    // The archive can be newer than the export, and can retire a key that the export lists.
    let mut older = log();
    older.drain(110..330);
    older[110..]
        .iter_mut()
        .for_each(|line| line["key"]["retired_sequence"] = Value::Null);
    assert_eq!(verify(archive, Some(older)).await, Ok(200));
}

#[tokio::test]
async fn missing_segment_is_reported_with_its_range() {
    for (ranges, from, missing) in [
        ([(51, 100), (101, 200)], 201, "entries 1 to 50"),
        ([(1, 50), (101, 200)], 1, "entries 51 to 100"),
        ([(1, 50), (51, 100)], 201, "entries 101 to 200"),
    ] {
        let error = verify(segments(&ranges), Some(export_from(from)))
            .await
            .unwrap_err();
        assert!(
            error.contains("a segment is missing") && error.contains(missing),
            "{error}"
        );
    }
}

#[tokio::test]
async fn altered_segment_or_export_is_detected() {
    for (forged, expected) in [
        (segment(101, 200, Some(123)), "entries 121 to 130"),
        (segment(51, 70, Some(60)), "differs from the segment"),
    ] {
        let error = verify(vec![segment(1, 100, None), forged], None)
            .await
            .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    for from in [95, 101] {
        let mut lines = export_from(from);
        lines[0]["entry"]["reason"] = json!("forged");
        let error = verify(segments(&[(1, 100)]), Some(lines)).await.unwrap_err();
        assert!(error.starts_with(&format!("entry {from}: ")), "{error}");
    }
}

#[test]
fn partial_export_verifies_only_from_the_stated_entry() {
    let lines = text(&export_from(95)).join("\n");
    for (from, is_valid) in [(None, false), (Some(94), false), (Some(95), true)] {
        let checker = ExportChecker::new(&TrustedInputs { from, ..trusted() }, false).unwrap();
        assert_eq!(
            checker.read_all(lines.as_bytes(), Unsealed::Refuse).is_ok(),
            is_valid,
            "{from:?}"
        );
    }
}
