//! Checks that the reference pages for denial reasons and signals agree with the code.
//!
//! A reason explains a verdict, and each denial reason belongs to a coarse category. A signal is a
//! finding of an argument inspector, such as `sql.drop_table`.

use std::collections::BTreeSet;

use haltgate_decision::inspect::Context;
use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Access, Dialect, Kind};
use haltgate_decision::{DenyReason, Reason, ReasonClass, Signal, Signals};

use crate::inspector_helpers;

const DENIAL_REASONS: &str = include_str!("../../../../docs/reference/denial-reasons.md");
const SIGNALS: &str = include_str!("../../../../docs/reference/signals.md");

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

#[test]
fn every_signal_is_documented_with_a_working_example() {
    let rows = table_rows(SIGNALS);
    for signal in Signal::ALL {
        // Cell 0 of a row is the signal's name, cell 1 is its kind, and cell 3 is an example input.
        let Some(row) = rows.iter().find(|row| row[0] == signal.as_str()) else {
            panic!("add {signal} to docs/reference/signals.md");
        };
        assert_eq!(
            row[1] == "Proof",
            Signals::PROOFS.has(*signal),
            "wrong kind for {signal}"
        );
        // This signal depends on the tool's name and not on an argument.
        if *signal == Signal::ToolUnlisted {
            continue;
        }
        let (prefix, _) = signal.as_str().split_once('.').unwrap();
        // The examples for Haltgate's own commands and files are shell commands.
        let prefix = if prefix == "haltgate" { "shell" } else { prefix };
        let inspect = Kind::from_name(prefix).map(|kind| {
            if *signal == Signal::PathReadOutside {
                let mut inspect = inspector_helpers::inspect(kind, Dialect::Generic, []);
                inspect.access = Access::Read;
                return inspect;
            }
            let allowlist: &[&str] = match kind {
                Kind::Shell => &["git status", "git diff *"],
                Kind::Sql => &[],
                Kind::Path => &["/srv/app"],
                Kind::Url => &["*.acme.example"],
                Kind::Mail => &["*@acme.example"],
            };
            inspector_helpers::inspect(kind, Dialect::Generic, allowlist.iter().copied())
        });
        let roots = ["/srv/app".to_owned()];
        let context = Context {
            workspace: &roots,
            ..Context::default()
        };
        let example = Value::String(row[3].as_str().into());
        let found = match signal {
            Signal::ShellWorkspace => inspector_helpers::detect_in(&context, inspect.as_ref(), example),
            _ => inspector_helpers::detect(inspect.as_ref(), example),
        };
        assert!(
            found.has(*signal),
            "the example for {signal} has the signals [{found}]"
        );
    }
}

/// Returns the cells of each Markdown table row that starts with a code span.
fn table_rows(page: &str) -> Vec<Vec<String>> {
    let cell = |text: &str| text.trim_matches([' ', '`']).replace("\\|", "|");
    page.lines()
        .filter(|line| line.starts_with("| `"))
        .map(|line| line.trim_matches('|').split(" | ").map(cell).collect())
        .collect()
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
