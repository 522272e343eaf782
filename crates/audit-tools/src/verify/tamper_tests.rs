//! Tests that every modification of an export is either detected or reported as not authenticated.
//!
//! An export has one JSON line for each audit entry, seal and public key. An export is
//! authenticated only if it matches something that the auditor already trusts, such as a key or a
//! checkpoint.

use haltgate_audit::facts::{Map as _, Usage};
use haltgate_audit::{
    ChainHead, Checkpoint, Detail, Entry, Frontier, KeyRing, Kind, Signer, Unsealed, link, seal,
};
use haltgate_decision::{NanoUsd, Timestamp, Verdict};
use serde_json::{Value, json};

use super::{ExportChecker, TrustedInputs, not_authenticated};
use haltgate_protocol::audit_export::{EntryLine, KeyLine, Line, SealLine};

const ENTRIES: u64 = 300;
/// The number of entries per seal.
const SEAL_ENTRIES: u64 = 10;

pub(super) fn signer(number: u8) -> Signer {
    Signer::from_seed(&[number; 32])
}

/// Returns an entry of a realistic log: a genesis, three key registrations, and then verdicts with
/// one key retirement and one settlement among them.
fn entry(sequence: u64, keys: &[Signer; 3]) -> Entry {
    let blank = |kind| Entry::blank(kind, Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence));
    // Entries 2, 3 and 4 register the three keys. For all other entries, `key` is `None`.
    let key = usize::try_from(sequence)
        .unwrap()
        .checked_sub(2)
        .and_then(|key| keys.get(key));
    match (sequence, key) {
        (1, _) => blank(Kind::Genesis),
        (_, Some(key)) => Entry {
            detail: Detail::KeyRegistered {
                public_key: key.public(),
                node: format!("{sequence}"),
            },
            authenticated_by_node: format!("{sequence}"),
            ..blank(Kind::KeyRegistered)
        },
        (155, _) => Entry {
            detail: Detail::KeyRetired {
                key_id: keys[2].key_id().to_owned(),
            },
            operator_id: "cluster/admin/root".to_owned(),
            ..blank(Kind::KeyRetired)
        },
        (156, _) => Entry {
            detail: Detail::Settled {
                held: NanoUsd::new(5),
                charged: NanoUsd::new(3),
                success: true,
                uncharged: NanoUsd::ZERO,
                overdraft: NanoUsd::ZERO,
            },
            facts: Some(
                Usage {
                    model: "small",
                    tokens_in: 7,
                    ..Usage::default()
                }
                .bytes(),
            ),
            ..blank(Kind::Settlement)
        },
        _ => Entry {
            session_id: "session".to_owned(),
            agent_id: "bot-1".to_owned(),
            organization_id: "acme".to_owned(),
            call_number: sequence,
            tool_name: "pay".to_owned(),
            tool_params_hash: vec![7; 32],
            verdict: Some(Verdict::Deny),
            budget_before: NanoUsd::new(5),
            reason: "budget_exhausted".to_owned(),
            all_reasons: vec!["budget_exhausted".to_owned(), "policy:x".to_owned()],
            nonce: Some(sequence),
            request_id: format!("r-{sequence}"),
            policy_digest: vec![9; 32],
            ..blank(Kind::Verdict)
        },
    }
}

/// Returns the lines and the checkpoint of an export whose seals are signed by the keys in
/// rotation.
pub(super) fn export(keys: &[Signer; 3]) -> (Vec<Value>, Checkpoint) {
    let (mut head, mut tree, mut ring) = (
        ChainHead::empty("chain-1"),
        Frontier::default(),
        KeyRing::default(),
    );
    let (mut lines, mut range) = (Vec::new(), Vec::new());
    let mut write = |line: &Line| lines.push(serde_json::to_value(line).unwrap());
    for sequence in 1..=ENTRIES {
        let linked = link(&head, entry(sequence, keys));
        head = linked.head;
        tree.push(&head.hash);
        ring.learn(&linked.entry).unwrap();
        write(&Line::Entry(Box::new(EntryLine::from(&linked.entry))));
        range.push(linked.entry);
        if sequence % SEAL_ENTRIES == 0 {
            // The third key is retired halfway through.
            let key_index =
                usize::try_from(sequence / SEAL_ENTRIES).unwrap() % if sequence < 150 { 3 } else { 2 };
            write(&Line::Seal(SealLine::from(
                &seal(&keys[key_index], &range).unwrap(),
            )));
            range.clear();
        }
    }
    ring.iter().for_each(|key| write(&Line::Key(KeyLine::from(key))));
    let mut checkpoint = Checkpoint::new("chain-1", ENTRIES, tree.root(), head.hash).unwrap();
    checkpoint.sign(&keys[0]);
    (lines, checkpoint)
}

pub(super) fn text(lines: &[Value]) -> Vec<String> {
    lines.iter().map(Value::to_string).collect()
}

/// Returns a different value of the same type.
fn altered(value: &Value) -> Value {
    match value {
        Value::Null => json!(1),
        Value::Bool(value) => json!(!value),
        Value::Number(number) => json!(number.as_i64().unwrap_or(0) ^ 1),
        Value::String(text) => match text.strip_prefix('1') {
            Some(rest) => json!(format!("2{rest}")),
            None => json!(format!("1{}", text.get(1..).unwrap_or_default())),
        },
        Value::Array(values) => match values.split_first() {
            Some((first, rest)) => json!([vec![altered(first)], rest.to_vec()].concat()),
            None => json!(["1"]),
        },
        Value::Object(_) => Value::Null,
    }
}

/// Returns the variants of a line in which one field is added, altered, removed, duplicated or
/// swapped with the next, each with a description. This includes the fields of nested objects.
fn tampered_fields(line: &Value) -> Vec<(String, String)> {
    // A line has the form `{"KIND": {FIELDS}}`.
    let (kind, fields) = line.as_object().unwrap().iter().next().unwrap();
    let fields = fields.as_object().unwrap();
    let mut tampered = Vec::new();
    let mut add = |description: String, fields: &serde_json::Map<String, Value>| {
        tampered.push((description, json!({ kind.as_str(): fields }).to_string()));
    };
    let mut extended = fields.clone();
    extended.insert("extra".to_owned(), Value::Null);
    add("field added".to_owned(), &extended);
    // Pair each field with the next one, and the last field with the first.
    for ((name, value), (next, other)) in fields.iter().zip(fields.iter().skip(1).chain(fields.iter())) {
        let mut changed = fields.clone();
        changed.insert(name.clone(), altered(value));
        add(format!("{name} altered"), &changed);
        changed.remove(name);
        add(format!("{name} removed"), &changed);
        if value != other {
            let mut changed = fields.clone();
            changed.insert(name.clone(), other.clone());
            changed.insert(next.clone(), value.clone());
            add(format!("{name} and {next} exchanged"), &changed);
        }
    }
    // A JSON map cannot hold a duplicate field, so insert the duplicate into the text.
    for (name, value) in fields {
        let twice = line
            .to_string()
            .replacen(":{", &format!(":{{\"{name}\":{value},"), 1);
        tampered.push((format!("{name} doubled"), twice));
    }
    let without_braces = |object: &str| object[1..object.len() - 1].to_owned();
    for (name, value) in fields.iter().filter(|(_, value)| value.is_object()) {
        let nested = json!({ name.as_str(): value });
        let original = without_braces(&nested.to_string());
        for (description, changed) in tampered_fields(&nested) {
            let text = line.to_string().replacen(&original, &without_braces(&changed), 1);
            tampered.push((format!("{name}: {description}"), text));
        }
    }
    tampered
}

#[test]
fn every_tampered_field_line_and_key_is_detected() {
    let keys = [signer(1), signer(2), signer(3)];
    let (values, checkpoint) = export(&keys);
    let lines = text(&values);
    let with_checkpoint = || TrustedInputs {
        checkpoint: Some(checkpoint.clone()),
        ..TrustedInputs::default()
    };
    for (trusted, authenticated) in [(TrustedInputs::default(), 0), (with_checkpoint(), ENTRIES)] {
        // Save the checker's state before each line, so that each case rereads only the rest.
        let mut states = vec![ExportChecker::new(&trusted, false).unwrap()];
        for line in &lines {
            let mut checker = states.last().unwrap().clone();
            checker.check_lines(line.as_bytes()).unwrap();
            states.push(checker);
        }
        let report = states.last().unwrap().clone().finish(Unsealed::Refuse).unwrap();
        let verified = report.verified;
        assert_eq!((verified.entries, verified.anchored.to), (ENTRIES, authenticated));

        let mut count = 0;
        // Asserts that verification fails if the lines from `index` onward are replaced by `rest`.
        let mut assert_detected = |index: usize, description: &str, rest: Vec<&str>| {
            let mut checker = states[index].clone();
            let read = rest
                .into_iter()
                .try_for_each(|line| checker.check_lines(line.as_bytes()));
            let outcome = read.and_then(|()| checker.finish(Unsealed::Refuse));
            assert!(outcome.is_err(), "line {}: {description}", index + 1);
            count += 1;
        };
        let lines_from = |index: usize| lines[index.min(lines.len())..].iter().map(String::as_str);
        for (index, line) in values.iter().enumerate() {
            let current = lines[index].as_str();
            assert_detected(index, "removed", lines_from(index + 1).collect());
            assert_detected(
                index,
                "doubled",
                [current, current]
                    .into_iter()
                    .chain(lines_from(index + 1))
                    .collect(),
            );
            if let Some(next) = lines.get(index + 1) {
                assert_detected(
                    index,
                    "swapped",
                    [next, current].into_iter().chain(lines_from(index + 2)).collect(),
                );
            }
            for (description, tampered) in tampered_fields(line) {
                let rest = std::iter::once(tampered.as_str()).chain(lines_from(index + 1));
                assert_detected(index, &description, rest.collect());
            }
        }
        println!("detected all {count} modifications, with {authenticated} entries authenticated");
        assert!(count > 25_000, "{count}");
    }
}

#[test]
fn forged_export_is_rejected_or_not_authenticated() {
    let keys = [signer(1), signer(2), signer(3)];
    let (_, checkpoint) = export(&keys);
    let forged = text(&export(&[signer(4), signer(5), signer(6)]).0).join("\n");
    let read = |trusted: &TrustedInputs| {
        let report = ExportChecker::new(trusted, false)?.read_all(forged.as_bytes(), Unsealed::Refuse);
        report.map(|report| report.verified)
    };
    let message = not_authenticated(&read(&TrustedInputs::default()).unwrap()).unwrap();
    assert!(
        message.starts_with("the export is not authenticated"),
        "{message}"
    );
    // The genuine keys signed nothing in the forged export.
    let genuine = TrustedInputs::keys(keys.iter().map(Signer::public).collect());
    assert!(not_authenticated(&read(&genuine).unwrap()).is_some());
    let other = TrustedInputs {
        checkpoint: Some(checkpoint),
        ..TrustedInputs::default()
    };
    assert!(read(&other).is_err());
    for trusted in [
        TrustedInputs {
            genesis: Some([1; 32]),
            ..TrustedInputs::default()
        },
        TrustedInputs {
            chain: Some("chain-2".to_owned()),
            ..TrustedInputs::default()
        },
    ] {
        assert!(read(&trusted).is_err());
    }
}
