//! Checks that the reference page for signals agrees with the inspectors.

use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Access, Dialect, Kind};
use haltgate_decision::{Signal, Signals};
use haltgate_inspect::Context;

use crate::inspector_helpers;
use crate::test_data::table_rows;

const SIGNALS: &str = include_str!("../../../../docs/reference/signals.md");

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
        if inspector_helpers::NEED_MORE_THAN_TEXT.has(*signal) {
            continue;
        }
        let (prefix, _) = signal.as_str().split_once('.').unwrap();
        // The examples for Haltgate's own commands and files are shell commands.
        let prefix = if *signal == Signal::UrlPrivateNetwork
            || prefix == "haltgate"
            || *signal == Signal::PathUnchecked
        {
            "shell"
        } else {
            prefix
        };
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
