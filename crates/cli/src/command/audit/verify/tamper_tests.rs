//! Whatever is changed in an export is found, or named as not vouched for.

use audit::{ChainHead, Checkpoint, Entry, Frontier, KeyChange, KeyRing, Kind, Signer, Unsealed, link, seal};
use decision::{NanoUsd, Timestamp, Verdict};
use serde_json::{Value, json};

use super::{Known, Reading, not_vouched, verify_lines};
use crate::export::{EntryLine, KeyLine, Line, SealLine};

const ENTRIES: u64 = 300;
/// Entries of one seal.
const RANGE: u64 = 10;

fn signer(number: u8) -> Signer {
    Signer::from_seed(&[number; 32])
}

/// Entries as a cluster makes them: a genesis, three keys, of which one ends, and calls.
fn entry(sequence: u64, keys: &[Signer; 3]) -> Entry {
    let blank = |kind| Entry::blank(kind, Timestamp::from_nanos(1_700_000_000_000_000_000 + sequence));
    let key = usize::try_from(sequence)
        .unwrap()
        .checked_sub(2)
        .and_then(|key| keys.get(key));
    match (sequence, key) {
        (1, _) => blank(Kind::Genesis),
        (_, Some(key)) => Entry {
            detail: KeyChange::register(key.public(), format!("{sequence}")).to_string(),
            authenticated_by_node: format!("{sequence}"),
            ..blank(Kind::KeyRegistered)
        },
        (155, _) => Entry {
            detail: keys[2].key_id().to_owned(),
            operator_id: "cluster/admin/root".to_owned(),
            ..blank(Kind::KeyRetired)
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

/// The lines of an export whose ranges these keys sealed in turn.
fn export(keys: &[Signer; 3]) -> (Vec<Value>, Checkpoint) {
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
        if sequence % RANGE == 0 {
            // The third key has ended half-way.
            let turn = usize::try_from(sequence / RANGE).unwrap() % if sequence < 150 { 3 } else { 2 };
            write(&Line::Seal(SealLine::from(&seal(&keys[turn], &range).unwrap())));
            range.clear();
        }
    }
    ring.iter().for_each(|key| write(&Line::Key(KeyLine::from(key))));
    let mut checkpoint = Checkpoint::new("chain-1", ENTRIES, tree.root(), head.hash).unwrap();
    checkpoint.sign(&keys[0]);
    (lines, checkpoint)
}

fn text(lines: &[Value]) -> Vec<String> {
    lines.iter().map(Value::to_string).collect()
}

/// Another value of the same form.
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

/// One line with one of its fields altered, removed, doubled, or exchanged with the next one.
fn spoiled_fields(line: &Value) -> Vec<(String, String)> {
    let (kind, fields) = line.as_object().unwrap().iter().next().unwrap();
    let fields = fields.as_object().unwrap();
    let mut spoiled = Vec::new();
    let mut keep = |what: String, fields: &serde_json::Map<String, Value>| {
        spoiled.push((what, json!({ kind.as_str(): fields }).to_string()));
    };
    for ((name, value), (next, other)) in fields.iter().zip(fields.iter().skip(1).chain(fields.iter())) {
        let mut changed = fields.clone();
        changed.insert(name.clone(), altered(value));
        keep(format!("{name} altered"), &changed);
        changed.remove(name);
        keep(format!("{name} removed"), &changed);
        if value != other {
            let mut changed = fields.clone();
            changed.insert(name.clone(), other.clone());
            changed.insert(next.clone(), value.clone());
            keep(format!("{name} and {next} exchanged"), &changed);
        }
    }
    for (name, value) in fields {
        let twice = line
            .to_string()
            .replacen(":{", &format!(":{{\"{name}\":{value},"), 1);
        spoiled.push((format!("{name} doubled"), twice));
    }
    spoiled
}

#[test]
fn every_spoiled_field_line_and_key_is_found() {
    let keys = [signer(1), signer(2), signer(3)];
    let (values, checkpoint) = export(&keys);
    let lines = text(&values);
    let covering = || Known {
        checkpoint: Some(checkpoint.clone()),
        ..Known::default()
    };
    for (known, vouched) in [(Known::default(), 0), (covering(), ENTRIES)] {
        // What was read before each line, so that only the rest is read again.
        let mut before = vec![Reading::new(&known).unwrap()];
        for line in &lines {
            let mut reading = before.last().unwrap().clone();
            reading.line(line).unwrap();
            before.push(reading);
        }
        let verified = before.last().unwrap().clone().finish(Unsealed::Refuse).unwrap();
        assert_eq!((verified.entries, verified.vouched.to), (ENTRIES, vouched));

        let mut count = 0;
        let mut is_found = |place: usize, what: &str, rest: Vec<&str>| {
            let mut reading = before[place].clone();
            let read = rest.into_iter().try_for_each(|line| reading.line(line));
            let outcome = read.and_then(|()| reading.finish(Unsealed::Refuse));
            assert!(outcome.is_err(), "line {}: {what}", place + 1);
            count += 1;
        };
        let from = |place: usize| lines[place.min(lines.len())..].iter().map(String::as_str);
        for (place, line) in values.iter().enumerate() {
            let own = lines[place].as_str();
            is_found(place, "removed", from(place + 1).collect());
            is_found(
                place,
                "doubled",
                [own, own].into_iter().chain(from(place + 1)).collect(),
            );
            if let Some(next) = lines.get(place + 1) {
                is_found(
                    place,
                    "swapped",
                    [next, own].into_iter().chain(from(place + 2)).collect(),
                );
            }
            for (what, spoiled) in spoiled_fields(line) {
                let rest = std::iter::once(spoiled.as_str()).chain(from(place + 1));
                is_found(place, &what, rest.collect());
            }
        }
        println!("{count} spoilings, all found; vouched for: {vouched} entries");
        assert!(count > 25_000, "{count}");
    }
}

#[test]
fn a_forgery_is_found_or_named_as_not_vouched_for() {
    let keys = [signer(1), signer(2), signer(3)];
    let (_, checkpoint) = export(&keys);
    let forged = text(&export(&[signer(4), signer(5), signer(6)]).0).join("\n");
    let read = |known: &Known| {
        verify_lines(forged.as_bytes(), Reading::new(known)?, Unsealed::Refuse).map(|(verified, ..)| verified)
    };
    let alone = not_vouched(&read(&Known::default()).unwrap()).unwrap();
    assert!(
        alone.starts_with("nothing outside the file vouches for it"),
        "{alone}"
    );
    // The honest keys seal nothing in it.
    let honest = Known::keys(keys.iter().map(Signer::public).collect());
    assert!(not_vouched(&read(&honest).unwrap()).is_some());
    let other = Known {
        checkpoint: Some(checkpoint),
        ..Known::default()
    };
    assert!(read(&other).is_err());
    for known in [
        Known {
            genesis: Some([1; 32]),
            ..Known::default()
        },
        Known {
            chain: Some("chain-2".to_owned()),
            ..Known::default()
        },
    ] {
        assert!(read(&known).is_err());
    }
}
