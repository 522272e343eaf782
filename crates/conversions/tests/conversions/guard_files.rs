//! Tests the tables of a guard file, and the source that is stored with a guard.

use haltgate_conversions::admin::{guard_bundle, stored_guard};
use haltgate_conversions::guard_config::parse_and_validate;
use haltgate_protocol::ValidationError;
use haltgate_protocol::guard_config::file;
use haltgate_protocol::proto::haltgate::admin::v1 as admin;
use haltgate_state_machine::row::guard::GUARD_BYTES_MAX;
use haltgate_state_machine::{Guard, GuardScope};

const TEAM: &str = "extends = [\"team\"]\n";

fn store(config: &str, source: &str) -> Result<Guard, ValidationError> {
    let message = admin::Guard {
        scope: "default".to_owned(),
        config: Some(file::parse(config).unwrap()),
        source: source.to_owned(),
    };
    Ok(guard_bundle::guards(&[message])?.remove(0).1)
}

fn shown_source(guard: &Guard) -> String {
    stored_guard(&GuardScope::Default, guard).source
}

#[test]
fn guard_file_has_at_most_25_top_level_keys() {
    let keys = file::top_level_keys();
    assert!(keys.len() <= 25, "put the new key in a table: {keys:?}");
}

#[test]
fn errors_say_where_a_key_is_or_belongs() {
    for (text, expected) in [
        ("hitl_mode = 'always'", "as `approvals.hitl_mode`"),
        ("[prices]\nhitl_mode = 'always'", "as `approvals.hitl_mode`"),
        ("[settings]\nhitl_mode = 'always'", "as `approvals.hitl_mode`"),
        ("loop_repeats = 3", "as `breakers.loop_repeats`"),
        ("[approvals]\nbudget_usd = 1", "belongs at the top level"),
        ("[approvals]\n\nbudget_usd = 1", "line 3"),
        ("[approvals]\n\nhitl_mode = 3", "line 3"),
        ("[audit]\nrecord = 1", "expected one of `record_arguments`"),
        ("prices.default_cost_usd = -1", "prices.default_cost_usd"),
    ] {
        let error = parse_and_validate(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn appended_settings_extend_a_table() {
    let appended = file::parse("breakers.denials = 2\n[settings.breakers]\nlatch_scope = 'agent'");
    let combined = file::parse("[breakers]\ndenials = 2\nlatch_scope = 'agent'");
    assert_eq!(appended.unwrap(), combined.unwrap());
}

#[test]
fn source_is_kept_and_does_not_affect_the_digest() {
    let text = "# Reviewed by Ada.\nextends = ['team'] # not solo\n";
    let guard = store(TEAM, text).unwrap();
    assert_eq!(shown_source(&guard), text);
    assert_eq!(guard.digest(), store(TEAM, "").unwrap().digest());
}

#[test]
fn source_with_other_settings_is_neither_stored_nor_shown() {
    for text in [
        "extends = ['prod']",
        "extends = ['team']\nbudget_usd = 1",
        "# Nothing.",
        "not TOML",
    ] {
        assert_eq!(store(TEAM, text).unwrap_err().field, "guards[0].source");
        // An upgrade that changes a preset has the same effect.
        let guard = Guard {
            source: Some(text.into()),
            ..store(TEAM, "").unwrap()
        };
        assert_eq!(shown_source(&guard), "");
    }
}

#[test]
fn missing_large_or_misleading_source_is_replaced_with_formatted_settings() {
    for text in [
        String::new(),
        format!("{TEAM}{}", "#".repeat(GUARD_BYTES_MAX - 100)),
        format!("{TEAM}#\u{2028}budget_usd = 1"),
    ] {
        assert_eq!(shown_source(&store(TEAM, &text).unwrap()), TEAM);
    }
}
