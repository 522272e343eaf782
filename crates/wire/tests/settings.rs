//! Every setting of a guard, one by one: nothing of it is lost on its way, and no other guard of a path loosens it.
//!
//! A number, a ratio and a switch need no line here: 0 is off, less is tighter, and so is `true`. Whatever is otherwise
//! has a line in `values`.

#![expect(clippy::unwrap_used, clippy::panic, reason = "a test that breaks says where")]

use machine::{Guard, ToolLimit};
use serde_json::{Map, Value, json};
use wire::guard_config::{guard, guard_config, keys};
use wire::proto::shackle::v1::GuardConfig;

/// What two guards of one path come to in a setting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Together {
    /// The tighter; the values are in order, the loosest first.
    Tighter,
    /// Each keeps its own.
    Own,
}

/// What the settings that belong to others are while those are looked at.
fn base() -> Map<String, Value> {
    let base = json!({
        "window_duration_s": 10, "window_max_calls": 50,
        "rate_window_seconds": 10, "rate_max_calls": 50,
        "probabilistic_deny": true, "deny_jitter_ratio": 0.1,
        "hitl_mode": "on_budget_threshold", "hitl_budget_threshold": 0.1,
        "breakers": {
            "storm_calls": 5, "storm_window": 40, "cycle_longest": 3, "cycle_rounds": 4,
            "error_outcomes": 30, "error_ratio": 0.9, "loop_repeats": 7, "max_repeats_same_result": 32,
        },
    });
    base.as_object().unwrap().clone()
}

/// Values of a setting that are all different.
fn values(key: &str) -> (Together, Value) {
    use Together::{Own, Tighter};
    let token_price = |usd: f64| json!({ "input_usd": usd, "output_usd": usd });
    match key {
        "version" => (Own, json!([1, 2])),
        "parent_guard_id" => (Own, json!(["", "root", "other"])),
        "required_guard" => (Own, json!(["", "root", "other"])),
        "agents" => (Own, json!([[], ["bot-1"], ["bot-*"]])),
        "default_tokens" => (Tighter, json!([0, 10, 500])),
        "follow_approvals" | "shared_session" => (Tighter, json!([null, true, false])),
        "budget_usd" => (Own, json!([0.0, 1.0, 2.0])),
        "budget_scope" => (Own, json!(["per_session", "per_agent", "per_organization"])),
        "mode" => (Own, json!(["enforce", "observe"])),
        "allowed_tools" => (Own, json!([null, [], ["a"], ["a", "b"]])),
        "tool_prices" => (Own, json!([[], [{ "tool": "a", "cost_usd": 1.0 }]])),
        "model_prices" => (Own, json!([[], [{ "model": "a", "price": token_price(1.0) }]])),
        "other_models" => (Own, json!([token_price(0.0), token_price(1.0)])),
        "rules" => {
            let given = json!({
                "labels": [{ "label": "l", "at_least": 2 }], "sinks": ["write"], "types": ["t"],
                "blast_radius_at_least": "critical", "irreversible": true,
            });
            let whole = json!({
                "id": "a", "effect": "note", "signals": ["sql.*"], "expr": "args.a > 1", "given": given,
                "labels": ["m"], "points": 3, "level": 4,
            });
            (Own, json!([[], [{ "id": "a", "effect": "ask" }], [whole]]))
        }
        "tools" => {
            let inspect =
                json!({ "path": ["q"], "as": "sql", "allowlist": ["f"], "dialect": "mysql", "optional": true });
            let row = json!({
                "tool": "a", "type": "t", "operation": "o", "target": ["x"], "adds_labels": ["l"], "sinks": ["spend"],
                "blast_radius": "limited", "irreversible": true, "level": 2, "inspect": [inspect], "read_only": true,
            });
            (Own, json!([[], [{ "tool": "a" }], [row]]))
        }
        "types" => (
            Own,
            json!([[], [{ "type": "a" }], [{ "type": "a", "operations": ["b"] }]]),
        ),
        "allowed_types" => (Own, json!([[], ["a"]])),
        "policy_keys" => (
            Own,
            json!([[], [decision::hex(&audit::Signer::from_seed(&[1; 32]).public())]]),
        ),
        "label_hold_seconds" => (Tighter, json!([0, 10, 20])),
        // A longer span holds the same number of calls.
        "window_duration_s" | "rate_window_seconds" => (Tighter, json!([10, 20, 30])),
        // A person is asked, or a call denied, from more on.
        "deny_jitter_ratio" | "hitl_budget_threshold" => (Tighter, json!([0.1, 0.2, 0.3])),
        "default_cost_usd" => (Tighter, json!([0.0, 0.5, 1.0])),
        // Here 0 is an amount.
        "max_overdraft_usd" => (Tighter, json!([null, 2.0, 1.0, 0.0])),
        "hitl_mode" => (
            Tighter,
            json!(["on_deny", "never", "on_budget_threshold", "always"]),
        ),
        "unsettled_policy" => (Tighter, json!(["release", "charge"])),
        "trip_policy" => (Tighter, json!(["never", "behaviour", "every_denial"])),
        "pause_scope" => (Tighter, json!(["call", "session"])),
        "latch_scope" => (Tighter, json!(["session", "agent"])),
        "on_deny_rules" => (Tighter, json!([["R5", "R6"], ["R6"], []])),
        "tool_overrides" => {
            let (a, b) = (
                json!({ "tool": "a", "ask": true }),
                json!({ "tool": "b", "ask": true }),
            );
            (Tighter, json!([[], [a], [a, b]]))
        }
        "breakers.loop_repeats" => (Tighter, json!([0, 7, 5, 3])),
        // The circuit opens after fewer of them.
        "breakers.warnings_before_trip" => (Tighter, json!([3, 2, 1, 0])),
        "breakers.storm_window" => (Tighter, json!([10, 20, 30])),
        "breakers.storm_successes" => (Tighter, json!([1, 2, 3])),
        "breakers.cycle_longest" => (Tighter, json!([0, 2, 3, 4])),
        "breakers.cycle_rounds" => (Tighter, json!([3, 2, 1])),
        "breakers.error_ratio" => (Tighter, json!([0.5, 0.2, 0.1])),
        "breakers.polling_tools" => (Tighter, json!([["a", "b"], ["b"], []])),
        _ => (Tighter, of_its_type(key)),
    }
}

/// 0 is off, and less is tighter; a switch that is on is.
fn of_its_type(key: &str) -> Value {
    let shipped = serde_json::to_value(guard_config(&Guard::default())).unwrap();
    let shown = key.split('.').try_fold(&shipped, |value, key| value.get(key));
    match shown {
        Some(Value::Bool(_)) => json!([false, true]),
        Some(Value::Number(number)) if number.is_f64() => json!([0.0, 0.9, 0.5, 0.1]),
        Some(Value::Number(_)) => json!([0, 30, 20, 10]),
        _ => panic!("{key}: say in this test what it may be, and what is tighter"),
    }
}

/// All keys of a guard; those of its breakers one by one.
fn all_keys() -> Vec<String> {
    let shipped = serde_json::to_value(wire::guard_config::shipped_breakers()).unwrap();
    let breakers = shipped.as_object().unwrap().keys().cloned();
    // What is not shown where it is empty.
    let breakers = breakers.chain(["polling_tools".to_owned()]);
    let others = ["version", "parent_guard_id", "agents"].map(str::to_owned);
    keys()
        .into_keys()
        .filter(|key| key != "breakers")
        .chain(others)
        .chain(breakers.map(|key| format!("breakers.{key}")))
        .collect()
}

fn with(key: &str, value: &Value) -> Guard {
    let mut config = base();
    let (table, key) = match key.split_once('.') {
        Some((table, key)) => (config.get_mut(table).unwrap().as_object_mut().unwrap(), key),
        None => (&mut config, key),
    };
    match value {
        Value::Null => table.remove(key),
        value => table.insert(key.to_owned(), value.clone()),
    };
    let config: GuardConfig = serde_json::from_value(Value::Object(config)).unwrap();
    guard(&config).unwrap_or_else(|invalid| panic!("{key} {value}: {invalid}"))
}

fn tightened(one: &Guard, other: &Guard) -> Guard {
    let mut both = one.clone();
    both.tighten(other);
    // The same limit twice limits no more.
    let mut limits: Vec<ToolLimit> = Vec::new();
    for limit in both.tool_limits {
        if !limits.contains(&limit) {
            limits.push(limit);
        }
    }
    both.tool_limits = limits;
    both
}

#[test]
fn every_setting_survives_the_wire_and_its_file() {
    for key in all_keys() {
        let (_, values) = values(&key);
        let guards: Vec<_> = values
            .as_array()
            .unwrap()
            .iter()
            .map(|value| with(&key, value))
            .collect();
        assert!(guards.len() > 1, "{key}");
        for (place, read) in guards.iter().enumerate() {
            let written = guard_config(read);
            assert_eq!(&guard(&written).unwrap(), read, "{key}");
            let file: GuardConfig = toml::from_str(&toml::to_string(&written).unwrap()).unwrap();
            assert_eq!(&guard(&file).unwrap(), read, "{key}");
            // Nor is it left unread.
            let others = guards.iter().skip(place + 1);
            assert!(others.into_iter().all(|other| other != read), "{key} {values}");
        }
    }
}

#[test]
fn no_guard_of_a_path_loosens_another() {
    for key in all_keys() {
        let (together, values) = values(&key);
        let guards: Vec<_> = values
            .as_array()
            .unwrap()
            .iter()
            .map(|value| with(&key, value))
            .collect();
        for (place, loose) in guards.iter().enumerate() {
            for tight in guards.iter().skip(place) {
                let (one, other) = (tightened(loose, tight), tightened(tight, loose));
                let expected = match together {
                    Together::Tighter => (tight, tight),
                    Together::Own => (loose, tight),
                };
                assert_eq!((&one, &other), expected, "{key} {values}");
            }
        }
    }
}

/// The field that is named | a guard's file.
const REFUSED: &str = r#"
tools[0].tool | tools = [{ adds_labels = ["a"] }]
tools[1].sinks | tools = [{ tool = "a" }, { tool = "b", sinks = ["mail"] }]
tools[0].blast_radius | tools = [{ tool = "a", blast_radius = "huge" }]
tools[0].level | tools = [{ tool = "a", level = 17 }]
tools[0].adds_labels | tools = [{ tool = "a", adds_labels = ["two words"] }]
tools[0].inspect[0].as | tools = [{ tool = "a", inspect = [{ path = ["a"] }] }]
tools[0].inspect[0].path | tools = [{ tool = "a", inspect = [{ as = "sql" }] }]
tools[0].inspect[0].dialect | tools = [{ tool = "a", inspect = [{ path = ["a"], as = "url", dialect = "mysql" }] }]
tools[0].inspect[0].allowlist | tools = [{ tool = "a", inspect = [{ path = ["a"], as = "url", allowlist = ["https://a.example"] }] }]
tools[0].inspect[0].allowlist | tools = [{ tool = "a", inspect = [{ path = ["a"], as = "url", allowlist = ["10.0.*"] }] }]
types[0].type | types = [{ operations = ["a"] }]
policy_keys | policy_keys = ["0000000000000000000000000000000000000000000000000000000000000000"]
rules[0].signals[1] | rules = [{ id = "a", signals = ["sql.*", "shel.*"] }]
rules[0].points | rules = [{ id = "a", points = 101 }]
rules[0].expr | rules = [{ id = "a", expr = "size(purpose) < 20" }]
rules[0].expr | rules = [{ id = "a", expr = "args.a && false" }]
rules[0].labels | rules = [{ id = "a", labels = ["overflow"] }]
rules[0].given.evidence_below | rules = [{ id = "a", given = { evidence_below = 1 } }]
rules[0].given.labels[0].label | rules = [{ id = "a", given = { labels = [{ at_least = 1 }] } }]
"#;

#[test]
fn what_is_wrong_in_a_catalogue_or_a_rule_is_named() {
    let too_many = format!("tools | {}", "[[tools]]\ntool = 'a'\n".repeat(257));
    for line in REFUSED.trim().lines().chain([too_many.as_str()]) {
        let (field, file) = line.split_once(" | ").unwrap();
        assert_eq!(guard(&toml::from_str(file).unwrap()).unwrap_err().field, field);
    }
}
