//! Tests that the hashed form and the text of every detail stay the same.

use super::{BYTES_MAX, Detail};
use crate::kind::Kind;

/// Each example has three lines: the kind, the canonical bytes and the text.
const EXAMPLES: &str = include_str!("examples.txt");

#[test]
fn details_round_trip_and_have_their_expected_text() {
    for example in EXAMPLES.split("\n\n") {
        let [kind, json, text]: [&str; 3] = Vec::from_iter(example.lines()).try_into().unwrap();
        let detail = Detail::from_canonical_bytes(json.as_bytes()).expect(json);
        assert_eq!(detail.to_string(), text);
        assert!(detail.is_valid_for(Kind::from_name(kind).unwrap()), "{json}");
        assert!(!detail.is_valid_for(Kind::Verdict), "{json}");
        let stored = minicbor::to_vec(&detail).unwrap();
        assert_eq!(minicbor::decode::<Detail>(&stored).unwrap(), detail);
        assert_eq!(
            Detail::from_json(&serde_json::from_str(json).unwrap()),
            Some(detail)
        );
    }
}

#[test]
fn empty_detail_is_valid_only_where_none_is_required() {
    assert_eq!(Detail::from_canonical_bytes(&[]), Some(Detail::Empty));
    let kinds = [Kind::Verdict, Kind::Genesis, Kind::HaltReleased];
    assert_eq!(
        kinds.map(|kind| Detail::Empty.is_valid_for(kind)),
        [true, true, false]
    );
}

#[test]
fn missing_unknown_and_malformed_fields_are_rejected() {
    for json in [
        r#"{"type":"empty","note":"x"}"#,
        r#"{"type":"other"}"#,
        r#"["pruned",1,2]"#,
        r#"{"type":"pruned","from":1,"to":2,"more":3}"#,
        r#"{"type":"pruned","from":1,"to":"2"}"#,
        r#"{"type":"pruned","from":1,"to":2.0}"#,
        r#"{"type":"check_in","scope":"global","detector":"d"}"#,
        r#"{"type":"labels_cleared","labels":[{"label":"a","count":1,"more":3}]}"#,
        r#"{"type":"key_registered","public_key":"00","node":"a"}"#,
        r#"{"type":"engaged","scope":"global","mode":"stop","stricter_mode":null,"epoch":1,"incident_id":""}"#,
    ] {
        assert_eq!(
            Detail::from_json(&serde_json::from_str(json).unwrap()),
            None,
            "{json}"
        );
        assert_eq!(Detail::from_canonical_bytes(json.as_bytes()), None, "{json}");
    }
}

#[test]
fn other_encodings_and_oversized_details_are_rejected() {
    for json in [
        r#"{"type":"empty"}"#,
        r#"{"type":"pruned","to":2,"from":1}"#,
        r#"{"type":"pruned","from":1,"to":2} "#,
        r#"{"type":"note","note":"\/"}"#,
        &format!(r#"{{"type":"note","note":"{}"}}"#, "x".repeat(BYTES_MAX)),
    ] {
        assert!(
            Detail::from_canonical_bytes(json.as_bytes()).is_none(),
            "{json:.50}"
        );
    }
}

#[test]
fn list_bytes_include_nested_lists() {
    let calls = super::SessionCalls {
        session_id: String::new(),
        call_numbers: vec![0; 100],
    };
    let expected = 2 * (size_of_val(&calls) + 800);
    assert_eq!(
        Detail::ArgumentsViewed {
            sessions: vec![calls; 2]
        }
        .list_bytes(),
        expected
    );
}

/// The hashes depend on this, whatever the version and the features of `serde_json` are.
#[test]
fn every_character_is_escaped_as_in_rfc_8785() {
    for character in ('\0'..='\u{ff}').chain(['\u{2028}', '\u{feff}', '\u{ffff}', char::MAX]) {
        let escaped = match character {
            '\u{8}' => r"\b".to_owned(),
            '\u{c}' => r"\f".to_owned(),
            '\t' | '\n' | '\r' | '"' | '\\' => character.escape_default().to_string(),
            _ if character < ' ' => format!("\\u{:04x}", u32::from(character)),
            _ => character.to_string(),
        };
        let json = format!(r#"{{"type":"note","note":"{escaped}"}}"#);
        let note = character.to_string();
        assert_eq!(
            Detail::from_canonical_bytes(json.as_bytes()),
            Some(Detail::Note { note })
        );
    }
}
