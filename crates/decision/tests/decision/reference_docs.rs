//! Checks that the reference page for denial reasons agrees with the code.
//!
//! A reason explains a verdict, and each denial reason belongs to a coarse category.

use std::collections::BTreeSet;

use haltgate_decision::{DenyReason, Reason, ReasonClass};

use crate::test_data::table_rows;

const DENIAL_REASONS: &str = include_str!("../../../../docs/reference/denial-reasons.md");

#[test]
fn every_deny_reason_is_documented_with_its_number() {
    let rows = table_rows(DENIAL_REASONS);
    for category in DenyReason::ALL {
        let (name, number) = (wire_name(*category), category.number().to_string());
        // A row of the category table starts with the name and the number.
        assert!(
            rows.iter().any(|row| row[0] == name && row[1] == number),
            "add {name} ({number}) to the categories in docs/reference/denial-reasons.md"
        );
    }
}

#[test]
fn every_reason_code_is_documented_with_its_category() {
    let mut documented = BTreeSet::new();
    for row in table_rows(DENIAL_REASONS) {
        // The first cell is the reason code. Fill in its placeholders, and skip other tables' rows.
        let code = row[0]
            .replace("<scope>", "global")
            .replace("<reason>", "timeout")
            .replace("<n>", "3");
        let Some(reason) = Reason::parse(&code) else {
            continue;
        };
        documented.insert(reason.kind());
        if !matches!(reason, Reason::DryRun(_)) {
            assert_eq!(
                documented_class(&reason),
                reason.class(),
                "wrong class for {code}"
            );
        }
        // Only the tables of denials have five columns.
        if let [_, category, _meaning, _retry, _remedy] = row.as_slice() {
            assert_eq!(
                *category,
                wire_name(reason.deny_reason()),
                "wrong category for {code}"
            );
        }
    }
    assert_eq!(
        documented.len(),
        Reason::COUNT,
        "a reason is missing from docs/reference/denial-reasons.md, which has {documented:?}"
    );
}

fn documented_class(reason: &Reason) -> ReasonClass {
    let name = format!("`{}`", reason.kind());
    let mut rows = DENIAL_REASONS.lines().filter(|line| line.contains(&name));
    rows.find_map(|row| ReasonClass::from_name(row.strip_prefix("| `")?.split('`').next()?))
        .unwrap_or(ReasonClass::Refused)
}

/// Returns the name of a category in the protobuf enum, such as `BUDGET_EXHAUSTED`.
fn wire_name(category: DenyReason) -> String {
    if category == DenyReason::Unspecified {
        return "DENY_REASON_UNSPECIFIED".to_owned();
    }
    let mut name = String::new();
    for c in format!("{category:?}").chars() {
        if c.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(c.to_ascii_uppercase());
    }
    name
}
