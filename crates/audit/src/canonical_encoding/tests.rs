//! Tests that the canonical encoding of an audit entry never changes and covers every field.
//!
//! The canonical encoding is the input for hashes and signatures. Each field is a 1-byte tag, a
//! 4-byte length and the value. An entry's signature covers only the tags 1–13, and its hash covers
//! all tags.

use haltgate_decision::hex;
use haltgate_decision::value::money::NanoUsd;
use haltgate_decision::value::time::Timestamp;
use haltgate_decision::verdict::{DenyReason, Verdict};
use proptest::prelude::{Strategy, any, prop_assert_eq, prop_assert_ne, proptest};

use super::{canonical_bytes, hash, signed_bytes};
use crate::entry::Entry;
use crate::kind::Kind;
use crate::verify::tests::field_mutations::{MUTATIONS, Signed};

fn sample_entry() -> Entry {
    Entry {
        sequence: 7,
        entry_id: [0x11; 16],
        session_id: "s-1".into(),
        agent_id: "agent".into(),
        organization_id: "org".into(),
        call_number: 3,
        tool_name: "search".into(),
        tool_params_hash: vec![0x22; 32],
        verdict: Some(Verdict::Deny),
        deny_reason: DenyReason::BudgetOverrun,
        budget_before: NanoUsd::new(5_000_000_000),
        budget_after: NanoUsd::new(-1),
        operator_id: "op".into(),
        previous_hash: [0x33; 32],
        reason: "budget_overrun".into(),
        all_reasons: vec!["budget_overrun".into(), "timeout".into()],
        log_term: 2,
        log_index: 40,
        policy_digest: vec![0x44; 32],
        approval_id: "ap".into(),
        info_digest: vec![0x55; 32],
        nonce: Some(9),
        request_id: "r".into(),
        chain_id: "chain".into(),
        detail: crate::Detail::Note {
            note: "d\u{e9}".into(),
        },
        ..Entry::blank(Kind::Verdict, Timestamp::from_nanos(1_700_000_000_000_000_001))
    }
}

/// Returns the encoding of fields 1–13 of the sample entry in hexadecimal, as tag, length and
/// value. It was written by hand. Changing the encoding would invalidate existing audit logs.
fn expected_signed_fields() -> String {
    [
        "01 00000010 11111111111111111111111111111111",
        "02 00000008 17979cfe362a0001",
        "03 00000003 732d31",
        "04 00000005 6167656e74",
        "05 00000003 6f7267",
        "06 00000008 0000000000000003",
        "07 00000006 736561726368",
        "08 00000020 2222222222222222222222222222222222222222222222222222222222222222",
        "09 00000008 0000000000000002",
        "0a 00000008 000000000000000b",
        "0b 00000008 000000012a05f200",
        "0c 00000008 ffffffffffffffff",
        "0d 00000002 6f70",
    ]
    .concat()
    .replace(' ', "")
}

#[test]
fn signed_bytes_match_the_expected_encoding() {
    assert_eq!(hex(&signed_bytes(&sample_entry())), expected_signed_fields());
}

#[test]
fn canonical_bytes_match_the_expected_encoding() {
    let label = hex(b"haltgate audit entry v1\n");
    let extensions = [
        "0f 00000020 3333333333333333333333333333333333333333333333333333333333333333",
        "64 00000008 0000000000000007",
        "65 00000008 0000000000000002",
        "66 0000000e 6275646765745f6f76657272756e",
        "67 0000000e 6275646765745f6f76657272756e",
        "67 00000007 74696d656f7574",
        "68 00000008 0000000000000002",
        "69 00000008 0000000000000028",
        "6a 00000020 4444444444444444444444444444444444444444444444444444444444444444",
        "6b 00000002 6170",
        "6c 00000020 5555555555555555555555555555555555555555555555555555555555555555",
        "6e 00000005 636861696e",
        "72 00000008 0000000000000009",
        "73 00000001 72",
        "74 0000001c 7b2274797065223a226e6f7465222c226e6f7465223a2264c3a9227d",
    ]
    .concat()
    .replace(' ', "");
    assert_eq!(
        hex(&canonical_bytes(&sample_entry())),
        format!("{label}{}{extensions}", expected_signed_fields())
    );
}

#[test]
fn fields_above_116_are_encoded_only_when_set() {
    let extended = Entry {
        authenticated_by_node: "n2".into(),
        credential_id: "k1".into(),
        facts: None,
        attribution: Some("o".into()),
        ..sample_entry()
    };
    // The three fields add the tags 120, 121 and 123 (0x78, 0x79 and 0x7b), each with its length
    // and text.
    assert_eq!(
        hex(&canonical_bytes(&extended)),
        format!(
            "{}78000000026e3279000000026b317b000000016f",
            hex(&canonical_bytes(&sample_entry()))
        )
    );
}

#[test]
fn hash_matches_the_expected_value() {
    assert_eq!(
        hex(&hash(&sample_entry())),
        "549e3a16ae89fc952d382ba50cf84cc328dc301c134f3f52c90c20a59f3401c7"
    );
}

#[test]
fn field_boundaries_affect_the_hash() {
    let with_reasons = |reasons: &[&str]| Entry {
        all_reasons: reasons.iter().map(|reason| (*reason).to_owned()).collect(),
        ..sample_entry()
    };
    let entries = [
        with_reasons(&["ab"]),
        with_reasons(&["a", "b"]),
        with_reasons(&["b", "a"]),
        with_reasons(&["ab", ""]),
        with_reasons(&[]),
    ];
    for (index, entry) in entries.iter().enumerate() {
        for other in &entries[index + 1..] {
            assert_ne!(hash(entry), hash(other));
        }
    }
}

fn arbitrary_entry() -> impl Strategy<Value = Entry> {
    let texts = (any::<[String; 8]>(), any::<Vec<String>>());
    let bytes = (
        any::<[u8; 16]>(),
        any::<[u8; 32]>(),
        any::<Vec<u8>>(),
        any::<[Vec<u8>; 2]>(),
    );
    let numbers = (any::<[u64; 6]>(), any::<Option<u64>>(), any::<[i64; 2]>());
    (texts, bytes, numbers).prop_map(|((texts, all_reasons), bytes, (numbers, nonce, money))| {
        let [
            session_id,
            agent_id,
            organization_id,
            tool_name,
            operator_id,
            reason,
            chain_id,
            detail,
        ] = texts;
        let (entry_id, previous_hash, tool_params_hash, [policy_digest, info_digest]) = bytes;
        let [sequence, call_number, log_term, log_index, kind, time] = numbers;
        Entry {
            sequence,
            entry_id,
            session_id,
            agent_id,
            organization_id,
            call_number,
            tool_name,
            tool_params_hash,
            verdict: Some(Verdict::Hitl),
            budget_before: NanoUsd::new(money[0]),
            budget_after: NanoUsd::new(money[1]),
            operator_id,
            previous_hash,
            reason,
            all_reasons,
            log_term,
            log_index,
            policy_digest,
            info_digest,
            nonce,
            chain_id,
            detail: crate::Detail::Note { note: detail },
            ..Entry::blank(
                Kind::ALL[usize::try_from(kind).unwrap() % Kind::ALL.len()],
                Timestamp::from_nanos(time),
            )
        }
    })
}

proptest! {
    #[test]
    fn hash_covers_all_fields_and_signature_covers_fields_1_to_13(entry in arbitrary_entry()) {
        for (name, signed, mutate) in MUTATIONS {
            let mut mutated = entry.clone();
            mutate(&mut mutated);
            prop_assert_ne!(hash(&entry), hash(&mutated), "{}", name);
            prop_assert_eq!(signed_bytes(&entry) != signed_bytes(&mutated), *signed == Signed::Yes, "{}", name);
        }
    }

    #[test]
    fn entries_round_trip_through_cbor(entry in arbitrary_entry()) {
        let stored = minicbor::to_vec(&entry).unwrap();
        prop_assert_eq!(minicbor::decode::<Entry>(&stored).unwrap(), entry);
    }
}
