//! Tests policy rules: each condition at its boundaries, validation, and general properties.
//!
//! A policy rule matches a tool call by its tool and by conditions on its arguments and tags. The
//! rule's effect denies the call, requires approval for it (`Ask`) or raises its cost. A rule that
//! cannot be evaluated denies the call under the reserved rule ID `error`.

use std::collections::BTreeMap;

use haltgate_decision::params::json::Value;
use haltgate_decision::policy::{
    CallInput, Decimal, Effect, Expr, Matched, Rule, RuleListError, check_rules, evaluate,
};
use haltgate_decision::value::id::{RuleId, ToolName};
use haltgate_decision::value::money::NanoUsd;
use haltgate_decision::value::wildcard_pattern::ToolPattern;
use haltgate_decision::verdict::Reason;
use proptest::prelude::*;

fn rule(id: &str, conditions: &[&str], effect: Effect) -> Rule {
    Rule {
        expr: (!conditions.is_empty()).then(|| Expr::parse(&conditions.join(" && ")).unwrap()),
        ..Rule::new(RuleId::parse(id).unwrap(), effect)
    }
}

fn deny(id: &str, conditions: &[&str]) -> Rule {
    rule(id, conditions, Effect::Deny { trips: false })
}

/// Evaluates rules for a call to `pay` without tags. An empty `params` means no arguments.
fn evaluate_rules(rules: &[Rule], params: &str) -> Matched {
    let value = (!params.is_empty()).then(|| Value::parse(params.as_bytes(), 64).unwrap());
    let (tool, tags) = (ToolName::parse("pay").unwrap(), BTreeMap::new());
    let call = CallInput {
        tool: &tool,
        tags: &tags,
        params: value.as_ref(),
    };
    evaluate(rules, &call)
}

/// Returns the ID of the denying rule, followed by `!` if it trips the circuit breaker. Returns an
/// empty string if no rule denies the call.
fn denied(matched: &Matched) -> String {
    matched.denied.as_ref().map_or(String::new(), |denied| {
        format!("{}{}", denied.rule, if denied.trips { "!" } else { "" })
    })
}

/// Columns: condition | arguments | expected result (`hit`, `missed` or `error`).
const CONDITIONS: &str = r#"
has(args.a)                    | {"a":1}                    | hit
has(args.a)                    | {"a":null}                 | hit
has(args.a)                    | {"A":1}                    | error
has(args.a) && has(args.a.b)   | {"a":{"b":0}}              | hit
has(args.a) && has(args.a.b)   | {"a":{}}                   | missed
has(args.a) && has(args.a.b)   | {}                         | missed
has(args.a) && has(args.a.b)   | {"a":null}                 | missed
has(args.a) && has(args.a.b)   | {"a":[{"b":1}]}            | error
has(args.a) && has(args.a.b)   | {"a":"{\"b\":1}"}          | error
has(args.a) && has(args.a.b)   | {"a/b":1}                  | missed
!has(args.a)                   | {}                         | hit
!has(args.a)                   | {"a":null}                 | missed
!has(args.a.b)                 | {"a":[1]}                  | error
args.a == 'x'                  | {"a":"x"}                  | hit
args.a == 'x'                  | {"a":"\u0078"}             | hit
args.a == 'x'                  | {"a":"X"}                  | missed
args.a == 'x'                  | {"a":"x "}                 | missed
args.a == 'x'                  | {"a":["x"]}                | error
args.a == 'x'                  | {"a":null}                 | missed
args.a == 'x'                  | {}                         | error
args.a == 100                  | {"a":100}                  | hit
args.a == 100                  | {"a":1e2}                  | hit
args.a == 100                  | {"a":100.00}               | hit
args.a == 100                  | {"a":100.000000000000000001} | hit
args.a == 100                  | {"a":101}                  | missed
args.a == 100                  | {"a":"100"}                | error
args.a == 0                    | {"a":-0.0}                 | hit
args.a == true                 | {"a":true}                 | hit
args.a == true                 | {"a":false}                | missed
args.a == true                 | {"a":1}                    | error
args.a == null                 | {"a":null}                 | hit
args.a == null                 | {"a":{}}                   | missed
args.a == null                 | {}                         | error
args.a != 'x'                  | {"a":"y"}                  | hit
args.a != 'x'                  | {"a":"x"}                  | missed
args.a != 'x'                  | {"a":1}                    | error
args.a != null                 | {"a":[]}                   | hit
args.a in ['x','y']            | {"a":"y"}                  | hit
args.a in ['x','y']            | {"a":"z"}                  | missed
args.a in ['x',2]              | {"a":2.0}                  | hit
args.a in ['x','y']            | {"a":1}                    | error
args.a in ['x',null]           | {"a":null}                 | hit
args.a in ['x',null]           | {"a":1}                    | error
args.a in ['x']                | {}                         | error
!(args.a in ['x','y'])         | {"a":"z"}                  | hit
!(args.a in ['x','y'])         | {"a":"x"}                  | missed
!(args.a in ['x','y'])         | {"a":["z"]}                | error
args.a < 10                    | {"a":9.999}                | hit
args.a < 10                    | {"a":10}                   | missed
args.a < 10                    | {"a":-1e300}               | hit
args.a < 10                    | {"a":"9"}                  | error
args.a <= 10                   | {"a":10.0}                 | hit
args.a <= 10                   | {"a":11}                   | missed
args.a <= 0.1                  | {"a":0.1000000000000000055} | hit
args.a <= 10                   | {}                         | error
args.a > 100                   | {"a":100.5}                | hit
args.a > 100                   | {"a":1e3}                  | hit
args.a > 100                   | {"a":100}                  | missed
args.a > 100                   | {"a":-101}                 | missed
args.a > 100                   | {"a":true}                 | error
args.a > 100                   | {"a":{"x":101}}            | error
args.a > -2                    | {"a":-1.5}                 | hit
args.a > -2                    | {"a":-2.5}                 | missed
args.a > 9007199254740992      | {"a":9007199254740993}     | hit
args.a > 9007199254740993      | {"a":9007199254740992}     | missed
args.a > 1e300                 | {"a":99999999999999999999} | missed
args.a > 0                     | {"a":1e-320}               | hit
args.a > 0                     | {"a":1e-99999999999999999999} | missed
args.a >= 0.5                  | {"a":0.5}                  | hit
args.a >= 0.5                  | {"a":0.05}                 | missed
args.a >= 0.5                  | {"a":null}                 | error
glob(args.a, '/etc/*')         | {"a":"/etc/passwd"}        | hit
glob(args.a, '/etc/*')         | {"a":"/tmp/etc/x"}         | missed
glob(args.a, '*rm -rf*')       | {"a":"sudo rm -rf /"}      | hit
glob(args.a, '*')              | {"a":""}                   | hit
glob(args.a, '*')              | {"a":7}                    | error
!glob(args.a, 'https://*')     | {"a":"http://x"}           | hit
!glob(args.a, 'https://*')     | {"a":"https://x"}          | missed
!glob(args.a, 'https://*')     | {"a":["https://x"]}        | error
!glob(args.a, 'https://*')     | {}                         | error
size(args.a) > 2               | {"a":"äöü"}                | hit
size(args.a) > 2               | {"a":"äö"}                 | missed
size(args.a) > 2               | {"a":[1,2,3]}              | hit
size(args.a) > 2               | {"a":[]}                   | missed
size(args.a) > 2               | {"a":333}                  | error
"#;

#[test]
fn conditions_match_miss_or_fail_closed() {
    let mut rows = 0;
    for row in CONDITIONS.lines().filter(|row| !row.is_empty()) {
        let fields: Vec<_> = row.split(" | ").map(str::trim).collect();
        let [test, params, expected] = fields[..] else {
            panic!("{row}")
        };
        let result = |matched: &Matched| match denied(matched).as_str() {
            "r" => "hit",
            "error" => "error",
            _ => "missed",
        };
        assert_eq!(
            result(&evaluate_rules(&[deny("r", &[test])], params)),
            expected,
            "{row}"
        );
        // A rule that cannot be evaluated denies the call, regardless of its effect.
        let matched = evaluate_rules(&[rule("r", &[test], Effect::Ask)], params);
        assert_eq!(matched.denied.is_some(), expected == "error", "{row}");
        assert_eq!(matched.approval_rule.is_some(), expected == "hit", "{row}");
        rows += 1;
    }
    assert_eq!(rows, 85);
}

#[test]
fn false_condition_hides_errors_in_the_others() {
    let guarded = ["has(args.amount)", "args.amount > 100"];
    // Columns: conditions of the rule `r`, arguments, ID of the denying rule.
    let rows: [(&[&str], &str, &str); 7] = [
        (&guarded, r#"{"amount":101}"#, "r"),
        (&guarded, r#"{"amount":100}"#, ""),
        (&guarded, "{}", ""),
        (&["args.amount > 100"], "{}", "error"),
        (&["args.amount > 100", "has(args.amount)"], "{}", ""),
        (&guarded, r#"{"amount":"101"}"#, "error"),
        (
            &["args.to == 'x'", "args.amount > 100"],
            r#"{"to":"y","amount":[]}"#,
            "",
        ),
    ];
    for (conditions, params, expected) in rows {
        assert_eq!(
            denied(&evaluate_rules(&[deny("r", conditions)], params)),
            expected,
            "{conditions:?} {params}"
        );
    }
}

#[test]
fn effects_of_all_rules_are_combined() {
    let cost = |id: &str, nanos: i64| rule(id, &[], Effect::Cost(NanoUsd::new(nanos)));
    let trips = |id: &str| rule(id, &[], Effect::Deny { trips: true });
    let require_approval = |id: &str| rule(id, &[], Effect::Ask);
    // Columns: rules, denying rule, rule that requires approval, cost.
    let rows = [
        (vec![], "", None, None),
        (vec![cost("a", 5), cost("b", 7), cost("c", 6)], "", None, Some(7)),
        (
            vec![require_approval("a"), require_approval("b")],
            "",
            Some("a"),
            None,
        ),
        (vec![deny("a", &[]), deny("b", &[])], "a", None, None),
        (vec![deny("a", &[]), trips("b"), trips("c")], "b!", None, None),
        (vec![trips("a"), deny("b", &["args.x > 1"])], "a!", None, None),
        (
            vec![deny("a", &["args.x > 1"]), deny("b", &[])],
            "error",
            None,
            None,
        ),
        (vec![deny("a", &["args.x > 1"]), trips("b")], "b!", None, None),
        (
            vec![require_approval("a"), deny("b", &[]), cost("c", 1)],
            "b",
            Some("a"),
            Some(1),
        ),
    ];
    for (rules, expected, approval_rule, price) in rows {
        let matched = evaluate_rules(&rules, "{}");
        assert_eq!(denied(&matched), expected, "{rules:?}");
        assert_eq!(
            matched.approval_rule.as_ref().map(RuleId::as_str),
            approval_rule,
            "{rules:?}"
        );
        assert_eq!(matched.cost, price.map(NanoUsd::new), "{rules:?}");
        assert!(!matched.params_needed);
    }
    assert_eq!(
        Reason::Policy(RuleId::error().as_str().to_owned()).code(),
        "policy:error"
    );
}

#[test]
fn conditions_require_arguments_only_if_the_tool_matches() {
    let mut other_tool = deny("r", &["has(args.a)"]);
    other_tool.tools = vec![ToolPattern::parse("read_*").unwrap()];
    // The call has no arguments. Columns: rule, whether arguments are needed, denying rule.
    let rows = [
        (deny("r", &["has(args.a)"]), true, ""),
        (deny("r", &[]), false, "r"),
        (other_tool, false, ""),
    ];
    for (rule, needed, expected) in rows {
        let matched = evaluate_rules(&[rule], "");
        assert_eq!(
            (matched.params_needed, denied(&matched).as_str()),
            (needed, expected)
        );
    }
}

#[test]
fn tags_are_tested_without_arguments() {
    let prod = "has(tags.env) && glob(tags.env, 'prod*')";
    let prod_or_none = "!has(tags.env) || glob(tags.env, 'prod*')";
    // Columns: tag tests, the call's tags, denied.
    let rows = [
        (vec![prod], vec![("env", "prod-eu")], true),
        (vec![prod], vec![("env", "dev")], false),
        (vec![prod], vec![], false),
        (vec![prod_or_none], vec![("env", "prod")], true),
        (vec![prod_or_none], vec![], true),
        (vec![prod_or_none], vec![("env", "dev")], false),
        (vec![prod_or_none], vec![("ENV", "dev")], true),
        (vec![prod_or_none], vec![("env", "")], false),
        (vec![prod, "has(tags.team)"], vec![("env", "prod")], false),
        (
            vec![prod, "has(tags.team)"],
            vec![("env", "prod"), ("team", "")],
            true,
        ),
    ];
    let tool = ToolName::parse("pay").unwrap();
    for (tests, tags, expected) in rows {
        let rule = deny("r", &tests);
        let tags = tags
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        let call = CallInput {
            tool: &tool,
            tags: &tags,
            params: None,
        };
        assert_eq!(evaluate(&[rule], &call).denied.is_some(), expected, "{tags:?}");
    }
}

#[test]
fn invalid_rule_ids_and_numbers_are_rejected() {
    for id in [
        "",
        "a b",
        "a:b",
        "a/b",
        "a\n",
        "ä",
        "'",
        ".a",
        "*",
        &"a".repeat(65),
    ] {
        assert!(RuleId::parse(id).is_err(), "{id:?}");
    }
    for number in [
        "",
        "1 2",
        "01",
        "+1",
        ".5",
        "1.",
        "NaN",
        "inf",
        "0x1",
        "\"1\"",
        &"1".repeat(65),
    ] {
        assert_eq!(Decimal::parse(number), None, "{number:?}");
    }
}

#[test]
fn validation_names_the_invalid_field() {
    let valid = deny("r", &["has(args.a)"]);
    let rows = [
        (
            deny("error", &[]),
            "rule error: id must not be `error`, which is reserved for rules that cannot be evaluated",
        ),
        (
            Rule {
                tools: vec![ToolPattern::parse("a").unwrap(); 65],
                ..valid.clone()
            },
            "rule r: tools must have at most 64 patterns",
        ),
        (
            rule("r", &[], Effect::Cost(NanoUsd::ZERO)),
            "rule r: effect must be a cost greater than zero",
        ),
        (
            rule("r", &[], Effect::Cost(NanoUsd::new(-1))),
            "rule r: effect must be a cost greater than zero",
        ),
    ];
    for (rule, message) in rows {
        assert_eq!(rule.check().unwrap_err().to_string(), message);
        assert!(check_rules(&[rule]).is_err());
    }
    assert_eq!(valid.check(), Ok(()));
    assert_eq!(
        check_rules(&[valid.clone(), valid.clone()]),
        Err(RuleListError::DuplicateId(valid.id.clone()))
    );
    let numbered: Vec<_> = (0..257).map(|number| deny(&format!("r{number}"), &[])).collect();
    assert_eq!(check_rules(&numbered), Err(RuleListError::TooMany));
    assert_eq!(check_rules(&numbered[..256]), Ok(()));
}

#[test]
fn cbor_encoding_is_stable() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let mut full = rule("r", &[], Effect::Deny { trips: true });
    full.tools = vec![ToolPattern::parse("p*").unwrap()];
    let bytes = minicbor::to_vec(&full).unwrap();
    assert_eq!(minicbor::decode::<Rule>(&bytes).unwrap(), full);
    assert_eq!(hex(&bytes), "8361728162702a820081f5");
    let matched = Matched {
        params_needed: true,
        ..evaluate_rules(
            &[deny("r", &[]), rule("c", &[], Effect::Cost(NanoUsd::new(7)))],
            "{}",
        )
    };
    let bytes = minicbor::to_vec(&matched).unwrap();
    assert_eq!(minicbor::decode::<Matched>(&bytes).unwrap(), matched);
    assert_eq!(hex(&bytes), "84826172f4f607f5");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn adding_a_rule_never_loosens_the_result(
        rules in proptest::collection::vec(any_rule(), 0..6),
        extra_rule in any_rule(),
        position in 0_usize..6,
        call in any_call(),
    ) {
        let mut stricter = rules.clone();
        stricter.insert(position.min(rules.len()), extra_rule);
        let (before, after) = (call.evaluate_rules(&rules), call.evaluate_rules(&stricter));
        // Rank the result: 0 is no denial, 1 is a denial, and 2 also trips the circuit breaker.
        let denial = |matched: &Matched| matched.denied.as_ref().map_or(0, |denied| 1 + u8::from(denied.trips));
        prop_assert!(denial(&after) >= denial(&before), "{:?} became {:?}", before, after);
        prop_assert!(after.approval_rule.is_some() >= before.approval_rule.is_some());
        prop_assert!(after.cost >= before.cost);
        prop_assert!(after.params_needed >= before.params_needed);
    }

    #[test]
    fn rule_order_affects_only_the_reported_id(
        rules in proptest::collection::vec(any_rule(), 0..6),
        call in any_call(),
    ) {
        let backward: Vec<_> = rules.iter().rev().cloned().collect();
        let (in_order, reversed) = (call.evaluate_rules(&rules), call.evaluate_rules(&backward));
        prop_assert_eq!(in_order.denied.map(|denied| denied.trips), reversed.denied.map(|denied| denied.trips));
        prop_assert_eq!(in_order.approval_rule.is_some(), reversed.approval_rule.is_some());
        prop_assert_eq!((in_order.cost, in_order.params_needed), (reversed.cost, reversed.params_needed));
    }

    #[test]
    fn decimal_comparison_agrees_with_integer_comparison(left in -1_000_000_i64..1_000_000, right in -1_000_000_i64..1_000_000, zeros in 0_usize..4) {
        let params = format!(r#"{{"a":{left}}}"#);
        let limit = format!("{right}.{}e0", "0".repeat(zeros + 1));
        let hit = |operator: &str| !denied(&evaluate_rules(&[deny("r", &[&format!("args.a {operator} {limit}")])], &params)).is_empty();
        prop_assert_eq!([hit("<"), hit("<="), hit(">"), hit(">="), hit("==")],
            [left < right, left <= right, left > right, left >= right, left == right]);
    }
}

#[derive(Debug, Clone)]
struct Call {
    tool: &'static str,
    tags: BTreeMap<String, String>,
    params: Option<&'static str>,
}

impl Call {
    fn evaluate_rules(&self, rules: &[Rule]) -> Matched {
        let tool = ToolName::parse(self.tool).unwrap();
        let value = self.params.map(|text| Value::parse(text.as_bytes(), 64).unwrap());
        let call = CallInput {
            tool: &tool,
            tags: &self.tags,
            params: value.as_ref(),
        };
        evaluate(rules, &call)
    }
}

fn any_call() -> impl Strategy<Value = Call> {
    let params = proptest::sample::select(vec![
        None,
        Some("{}"),
        Some(r#"{"a":1}"#),
        Some(r#"{"a":"x","b":[1]}"#),
        Some(r#"{"a":null,"b":{"a":2.5}}"#),
        Some("[1]"),
        Some("1e999"),
    ]);
    let tags = proptest::collection::btree_map("[ab]", "[xy]?", 0..2);
    (proptest::sample::select(vec!["pay", "read", "*"]), tags, params).prop_map(|(tool, tags, params)| Call {
        tool,
        tags,
        params,
    })
}

fn any_rule() -> impl Strategy<Value = Rule> {
    let conditions = proptest::sample::select(vec![
        "has(args.a)",
        "!has(args.b)",
        "args.a == 1",
        "args.a != 'x'",
        "args.a in [1,'x']",
        "!(args.a in [null,'x'])",
        "args.a < 2",
        "args.b.a >= 2.5",
        "glob(args.a, '*x')",
        "!glob(args.a, 'y*')",
        "size(args.b) > 0",
        "has(tags.a) && tags.a == 'x'",
    ]);
    let tools = proptest::collection::vec(proptest::sample::select(vec!["pay", "*", "r*"]), 0..2);
    let effect = prop_oneof![
        any::<bool>().prop_map(|trips| Effect::Deny { trips }),
        Just(Effect::Ask),
        (1_i64..9).prop_map(|nanos| Effect::Cost(NanoUsd::new(nanos))),
    ];
    (
        "[a-z]{1,3}",
        tools,
        proptest::collection::vec(conditions, 0..3),
        effect,
    )
        .prop_map(|(id, tools, conditions, effect)| Rule {
            tools: tools
                .iter()
                .map(|text| ToolPattern::parse(text).unwrap())
                .collect(),
            ..rule(&id, &conditions, effect)
        })
}
