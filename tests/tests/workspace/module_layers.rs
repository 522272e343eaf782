//! Checks the layering of the state machine crate: a module uses only the modules below it, and no
//! command handler uses another.

use std::fs;
use std::path::{Path, PathBuf};

/// The modules, lowest first. Each may use only those before it. A module that is not listed
/// belongs to the layer of its parent, and all modules under `op::` share one layer.
const LAYERS: &[&str] = &[
    "encoding",
    "scope",
    "principal",
    "event",
    "row::detector",
    "row::pending_action",
    "row::usage",
    "row::key",
    "row::outcome",
    "row::level",
    "row::proposal",
    "row::approval",
    "refusal",
    "row::meter",
    "row::account",
    "row::nonces",
    "row::cluster",
    "row::price",
    "row::delegation",
    "row::guard",
    "row::steps",
    "row::shared_guard",
    "row::halt",
    "row::budget_hold",
    "row::call_history",
    "row::conversation",
    "row::copy_on_write",
    "row::session",
    "row::scope_state",
    "row::run",
    "row::ticket",
    "row::reply",
    "row::call",
    "row::idempotency",
    "row::revocation",
    "row::credential",
    "row::channel_cursor",
    "row::audit_usage",
    "row::erasure",
    "row",
    "row_steps",
    "command",
    "work_limit",
    "version",
    "signed_command::verify",
    "signed_command",
    "row_overlay",
    "session_tree",
    "guard::inheritance",
    "guard::run_limits",
    "guard::applicable_guards",
    "guard::agent_text",
    "guard::polling",
    "guard::model_price",
    "guard::ancestors",
    "guard::model_cost",
    "guard::charged_accounts",
    "guard::argument_amounts",
    "guard::owners",
    "guard::evidence",
    "guard::levels",
    "guard::unresolved",
    "guard::evaluate",
    "guard",
    "active_halts",
    "stops",
    "ticket_check",
    "session_lookup",
    "recorded_call",
    "apply_context",
    "step::audit_usage",
    "step::pending_actions",
    "step::credential",
    "step::command_signature",
    "step::guard_audit",
    "step::usage",
    "step::outcomes",
    "step::runs",
    "step::meters",
    "step::reservations",
    "step::accounts",
    "step::run_limits",
    "step::dedup",
    "step::counters_and_breaker",
    "step::conversations",
    "step::tree_counters",
    "step::labels",
    "step::model_call",
    "step::facts",
    "step::verdict_audit",
    "step::retry",
    "step::hold_expiry",
    "step::approval",
    "step::revocation",
    "step::halts",
    "step::engage",
    "step::detectors",
    "step::session",
    "step",
    "breaker_sim",
    "policy_sim",
    "op::",
    "op",
    "apply",
    "restore",
    "query",
    "invariants::delegation",
    "invariants::guards_and_sessions",
    "invariants::meters",
    "invariants::detectors",
    "invariants::runs",
    "invariants::outcomes",
    "invariants::usage",
    "invariants",
    "lib",
];

#[test]
fn modules_use_only_lower_layers() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/state-machine/src");
    let mut violations = Vec::new();
    for file in rust_files(&src) {
        let relative = file.strip_prefix(&src).unwrap().with_extension("");
        let module = relative.to_str().unwrap().replace('/', "::");
        let Some(layer) = layer_of(&module) else {
            violations.push(format!("{module} is not listed in LAYERS"));
            continue;
        };
        // The crate root re-exports items from all layers.
        if module == "lib" {
            continue;
        }
        for used in uses(&fs::read_to_string(&file).unwrap()) {
            match layer_of(&used) {
                Some(used_layer) if used_layer < layer => {}
                Some(_) => violations.push(format!("{module} uses {used}, which is not below it")),
                None => violations.push(format!("{module} uses {used}, which is not listed in LAYERS")),
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn nested_imports_are_parsed() {
    let text =
        "use crate::step::{approval, halts};\n// crate::op::no\nuse crate::row::{Read as _, reply::{A, B}};";
    assert_eq!(
        uses(text),
        [
            "step::approval",
            "step::halts",
            "row::Read",
            "row::reply::A",
            "row::reply::B"
        ]
    );
    assert_eq!(layer_of("row::reply::A"), layer_of("row::reply"));
    assert_eq!(layer_of("op::seal"), layer_of("op::fire_timers"));
    assert!(layer_of("step::accounts") < layer_of("step::dedup"));
}

/// Returns the index of the longest entry in `LAYERS` that is a prefix of the module's path.
fn layer_of(module: &str) -> Option<usize> {
    let is_prefix = |entry: &str| match entry.strip_suffix("::") {
        Some(_) => module.starts_with(entry),
        None => module
            .strip_prefix(entry)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with("::")),
    };
    let entries = LAYERS.iter().enumerate().filter(|(_, entry)| is_prefix(entry));
    entries
        .max_by_key(|(_, entry)| entry.len())
        .map(|(index, _)| index)
}

/// Returns every `crate::` path in the source text, ignoring comments.
fn uses(text: &str) -> Vec<String> {
    let code: Vec<&str> = text
        .lines()
        .map(|line| line.split("//").next().unwrap_or(""))
        .collect();
    let code = code.join("\n");
    let mut found = Vec::new();
    for (at, _) in code.match_indices("crate::") {
        let before = code[..at].chars().next_back();
        if before.is_none_or(|char| !char.is_alphanumeric() && char != '_') {
            parse_use_tree("", &code[at + "crate::".len()..], &mut found);
        }
    }
    found
}

/// Parses one path or a brace-enclosed list of paths, and returns the remaining text.
fn parse_use_tree<'t>(prefix: &str, text: &'t str, found: &mut Vec<String>) -> &'t str {
    let end = text.find(|char: char| !char.is_alphanumeric() && char != '_' && char != ':');
    let (path, mut rest) = text.split_at(end.unwrap_or(text.len()));
    if !rest.starts_with('{') {
        found.push(format!("{prefix}{path}"));
        return rest;
    }
    let prefix = format!("{prefix}{path}");
    // At the start of each iteration, `rest` begins with the `{` or `,` before the next item.
    loop {
        rest = parse_use_tree(&prefix, rest[1..].trim_start(), found);
        rest = rest.trim_start();
        if let Some(renamed) = rest.strip_prefix("as ") {
            rest = renamed.trim_start_matches(|char: char| char.is_alphanumeric() || char == '_');
        }
        rest = rest.trim_start();
        if rest.starts_with(',') && !rest[1..].trim_start().starts_with('}') {
            continue;
        }
        return rest.split_once('}').map_or("", |(_, after)| after);
    }
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}
