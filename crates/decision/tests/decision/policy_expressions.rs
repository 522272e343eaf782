//! Tests policy expressions, which are a subset of the Common Expression Language (CEL). The tests
//! cover agreement with CEL, intentional differences from it, and the limits on size and on
//! evaluation work ("fuel").

use std::collections::BTreeMap;

use haltgate_decision::params::json::Value;
use haltgate_decision::policy::{CallContext, CallInput, Expr};
use haltgate_decision::work_limit::Fuel;
use haltgate_decision::{Signal, ToolName, hex};
use proptest::prelude::*;

/// Evaluates `expr` for a call to the tool `Pay` with the JSON arguments `args`, the tag `env=prod`
/// and the inspector finding `sql.write`. Returns `None` if the evaluation fails.
fn run(expr: &Expr, args: &str) -> Option<bool> {
    run_for_tool(expr, "Pay", args)
}

fn run_for_tool(expr: &Expr, tool: &str, args: &str) -> Option<bool> {
    let call = CallInput {
        tool: &ToolName::parse(tool).unwrap(),
        tags: &BTreeMap::from([("env".to_owned(), "prod".to_owned())]),
        params: Some(&Value::parse(args.as_bytes(), 8).unwrap()),
    };
    let context = CallContext {
        signals: Signal::SqlWrite.into(),
        ..CallContext::default()
    };
    expr.evaluate(&call, &context, &mut Fuel::default())
}

/// Checks a table of expressions and returns their number.
///
/// The first line contains the arguments. Each further line has the expected result (`true`,
/// `false` or `error`) followed by an expression.
fn check_table(table: &str) -> usize {
    let (args, lines) = table.split_once('\n').unwrap();
    for line in lines.lines() {
        let (expected, text) = line.trim().split_once(' ').unwrap();
        assert_eq!(
            Expr::parse(text).map(|expr| run(&expr, args)),
            Ok(expected.parse().ok()),
            "{text}"
        );
    }
    lines.lines().count()
}

#[test]
fn results_match_a_cel_implementation() {
    let compressed: &[u8] = include_bytes!("../cel/expected_results.txt.gz");
    assert_eq!(
        check_table(&std::io::read_to_string(flate2::read::GzDecoder::new(compressed)).unwrap()),
        2_000
    );
}

/// Each line has the expected result, the name of the tool and an expression.
#[test]
fn each_comparison_tries_the_spellings_of_an_mcp_tool() {
    let table = "true mcp__gh__get_secret tool.startsWith('mcp__gh__') && tool != 'mcp.gh.get_issue'
        true mcp.gh.get_secret tool.startsWith('mcp__gh__') && tool != 'mcp.gh.get_issue'
        false mcp__gh__get_issue tool.startsWith('mcp__gh__') && tool != 'mcp.gh.get_issue'
        false mcp.gh.get_issue tool.startsWith('mcp__gh__') && tool != 'mcp.gh.get_issue'
        true mcp__db__Drop tool.lower() in ['mcp.db.drop', 'mcp__db__wipe']
        true mcp.db.wipe ['mcp.db.drop', 'mcp__db__wipe'].exists(name, name == tool)
        false mcp__a__b.c tool != 'mcp.a.b.c'
        true mcp__a.b__c tool != 'mcp.a.b.c'
        true mcp__a.b__c tool == 'mcp.a.b.c'
        true mcp__a.b__c !(tool != 'mcp.a.b.c')
        true mcp__a.b__c glob(tool, 'mcp.a.*') && !(tool in ['mcp.a.b.c'])
        error mcp__a.b__c (tool == 'mcp.a.b.c') == false";
    for line in table.lines() {
        let (expected, rest) = line.trim().split_once(' ').unwrap();
        let (tool, text) = rest.split_once(' ').unwrap();
        let result = run_for_tool(&Expr::parse(text).unwrap(), tool, "{}");
        assert_eq!(result, expected.parse().ok(), "{line}");
    }
}

#[test]
fn arithmetic_is_exact_and_type_mismatches_are_errors() {
    check_table(
        r#"{"text": "100", "big": 100000000000000000001, "fine": 99.99999999999999999, "none": null, "mixed": ["a", 2]}
        true 0.1 + 0.2 == 0.3 && 1 == 1.0 && 2.5e1 * 4 == 100
        true args.big > 100000000000000000000 && args.fine >= 100
        error args.big * args.big > 0
        error args.text == 100
        error args.text != 100
        error args.text in [100]
        error args.text
        true args.none == null && args.text != null && args.none != 1
        true args.no > 1 || true
        false args.no > 1 && false
        true args.mixed.exists(x, x == 2)
        error args.mixed.all(x, x == 2)
        true tool.lower() == 'pay' && glob(tags.env, 'p*d') && !has(tags.other)
        true 'sql.write' in signals && signals.all(s, s.startsWith('sql.'))"#,
    );
}

#[test]
fn parse_errors_report_the_byte_offset() {
    for (text, expected) in [
        (
            "!!((".repeat(16 << 10).as_str(),
            "1024: the expression is longer than 1024 bytes",
        ),
        (
            &"(".repeat(1_000),
            "16: the expression is nested more than 16 levels deep",
        ),
        (
            &format!("1{} > 0", "+1".repeat(20)),
            "33: the expression is nested more than 16 levels deep",
        ),
        (
            &format!("1 in [{}]", "1,".repeat(200)),
            "261: the expression has more than 128 nodes",
        ),
        ("args.a.all(x, args.a.all(y, x < y))", "25: `all` and `exists`"),
        ("true && purpose == ''", "8: unknown variable"),
        ("args.a.all(x, true) && x", "23: unknown variable"),
        ("tool.matches('a')", "13: unknown function"),
        ("'sql.drop' in signals", "21: unknown signal"),
        ("1 + 1", "5: the expression must evaluate to true or false"),
        ("tool = 'a'", "5: expected an operator"),
        (
            "signals.contains('sql.write')",
            "29: `contains` cannot be applied",
        ),
        ("tool == 1", "9: `==` cannot be applied"),
        ("estimate > '1'", "14: `>` cannot be applied"),
        ("'a' in tool", "11: `in` cannot be applied"),
        ("signals.sql", "11: `.` cannot be applied"),
        ("args.all(x, true)", "17: `all` cannot be applied"),
        ("tool && true", "12: `&&` cannot be applied"),
    ] {
        let error = Expr::parse(text).unwrap_err().to_string();
        assert!(error.starts_with(&format!("at byte {expected}")), "{error}");
    }
}

#[test]
fn expressions_that_are_never_true_are_detected() {
    let can_be_true = |text| Expr::parse(text).unwrap().can_be_true();
    assert_eq!(
        [
            "false",
            "null",
            "args.a && 1 > 2",
            "!(args.a || true)",
            "[1][2] == 1"
        ]
        .map(can_be_true),
        [false; 5]
    );
    assert_eq!(
        ["true", "args.a || false", "tool == 'a'", "model != ''"].map(can_be_true),
        [true; 4]
    );
}

/// Some tools match keys case-insensitively, so they could read a different value than the rule.
#[test]
fn key_with_different_case_is_an_error() {
    check_table(
        r#"{"N": 9, "m": 1, "M": 9, "ſum": 9, "plain": 1}
        error has(args.n) && args.n > 5
        error args.m > 5
        error 'sum' in args
        true args.plain == 1 && args.N == 9 && !has(args.other)"#,
    );
}

#[test]
fn long_list_evaluation_is_limited_by_fuel() {
    let args = format!(r#"{{"a": {:?}, "b": {:?}}}"#, vec![1; 30_000], vec![2; 1_000]);
    let evaluate = |text| run(&Expr::parse(text).unwrap(), &args);
    assert_eq!(evaluate("args.a.all(x, x < 2)"), Some(true));
    assert_eq!(evaluate("args.a.exists(x, x in args.b)"), None);
    assert_eq!(evaluate("args.a.exists(x, x in args.b) && false"), None);
}

#[test]
fn number_consumes_fuel_proportional_to_its_length() {
    let args = format!(
        r#"{{"a": {:?}, "most": 1.{}1}}"#,
        vec![0; 3_000],
        "0".repeat(50_000)
    );
    assert_eq!(
        run(&Expr::parse("args.a.all(x, x < args.most)").unwrap(), &args),
        None
    );
}

#[test]
fn cbor_encoding_is_stable() {
    let bytes = minicbor::to_vec(Expr::parse("args.a>1").unwrap()).unwrap();
    assert_eq!(
        hex(&bytes),
        "8268617267732e613e31858201810182008182008161618203820d820001820081820181613182038208820203"
    );
}

proptest! {
    #[test]
    fn arbitrary_text_and_trees_do_not_panic(text in r#"(args|\.a|\.all\(x,|x|has\(|[-+*!<()\[\]'",1é\\ ]|&&| in ){0,24}"#, swaps in any::<[(u8, u8); 3]>()) {
        let mut expr = Expr::parse(&text).or_else(|_| Expr::parse("args.a.all(x, -x < size([x] + args.a))")).unwrap();
        // Swapping nodes produces invalid trees, which must also be evaluated without a panic.
        for (first, second) in swaps {
            run(&expr, r#"{"a": [1, "b"]}"#);
            let count = expr.nodes.len();
            expr.nodes.swap(usize::from(first) % count, usize::from(second) % count);
        }
    }
}
