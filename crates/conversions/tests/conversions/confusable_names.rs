//! Tests that a tool cannot evade its limits through a different spelling of its name. Each variant
//! must either be rejected or be subject to the same limits as the plain name.

use std::collections::BTreeMap;

use haltgate_conversions::agent::pre_exec;
use haltgate_decision::policy::{CallInput, Effect, Rule, evaluate};
use haltgate_decision::{NanoUsd, RuleId, ToolPattern};
use haltgate_protocol::proto::shackle::v1::PreExecRequest;
use haltgate_state_machine::Guard;
use haltgate_state_machine::command::Principal;
use haltgate_state_machine::row::price::{Prices, ToolPrice};

/// The tool names in the published agent sessions that are used to evaluate loop detection
/// (docs/internals/loop-detection.md).
const REAL_TOOL_NAMES: &str = "bash book_reservation calculate cancel_reservation create edit execute_bash find_file finish \
    get_reservation_details get_user_details goto list_all_airports open scroll_down scroll_up search_dir \
    search_direct_flight search_file search_onestop_flight send_certificate str_replace_editor submit think \
    transfer_to_human_agents update_reservation_baggages update_reservation_flights update_reservation_passengers";

/// Spellings that look like the tool name `pay`.
const PAY_VARIANTS: [&str; 32] = [
    // Different case.
    "pay",
    "Pay",
    "PAY",
    "pAy",
    "paY",
    // Surrounding whitespace.
    " pay",
    "pay ",
    "\u{a0}pay",
    "pay\u{3000}",
    "pay\u{2028}",
    // Invisible characters.
    "pay\u{200b}",
    "p\u{200d}ay",
    "\u{feff}pay",
    "pa\u{ad}y",
    "\u{202e}yap",
    "pay\u{2060}",
    "pay\u{180e}",
    // Unicode compatibility forms.
    "\u{ff50}\u{ff41}\u{ff59}",
    "\u{1d429}ay",
    "pa\u{24e8}",
    "\u{1d5c9}\u{1d5ba}\u{1d5d2}",
    // Homoglyphs.
    "\u{440}\u{430}\u{443}",
    "\u{440}ay",
    "p\u{430}y",
    "pa\u{443}",
    "\u{3c1}ay",
    "p\u{251}y",
    "pa\u{3b3}",
    "\u{420}AY",
    "P\u{391}Y",
    "PA\u{3a5}",
    "pa\u{1eff}",
];

fn call(tool: &str) -> PreExecRequest {
    PreExecRequest {
        session_id: "s".to_owned(),
        call_number: 1,
        nonce: 1,
        tool_name: tool.to_owned(),
        params_json: b"{}".to_vec(),
        ..Default::default()
    }
}

fn agent() -> Principal {
    Principal {
        name: "org/acme/agent/a".to_owned(),
        organization: None,
        agents: Vec::new(),
        credential: None,
        certificate_keys: None,
        proxy: None,
        attribution: None,
        issuer: None,
    }
}

#[test]
fn variant_spellings_are_rejected_or_limited() {
    let tool = || ToolPattern::parse("pay").unwrap();
    // Give the tool `pay` a price.
    let guard = Guard {
        prices: Prices {
            tools: vec![ToolPrice {
                tool: tool(),
                cost: NanoUsd::new(7),
            }],
            ..Prices::default()
        },
        ..Guard::default()
    };
    let rule = |effect| Rule {
        tools: vec![tool()],
        ..Rule::new(RuleId::parse("r").unwrap(), effect)
    };
    let (mut rejected, mut limited) = (0, 0);
    for name in PAY_VARIANTS {
        let message = call(name);
        let Ok(parsed) = pre_exec(&message, agent()) else {
            rejected += 1;
            continue;
        };
        let called = &parsed.call.tool;
        assert_eq!(guard.prices.tool_cost(called), Some(NanoUsd::new(7)), "{name:?}");
        let input = CallInput {
            tool: &parsed.call.tool,
            tags: &BTreeMap::new(),
            params: None,
        };
        let rules = [rule(Effect::Deny { trips: false }), rule(Effect::Ask)];
        let matched = evaluate(&rules, &input);
        assert!(
            matched.denied.is_some() && matched.approval_rule.is_some(),
            "{name:?}"
        );
        limited += 1;
    }
    println!("{rejected} rejected, {limited} limited");
    assert_eq!(rejected + limited, PAY_VARIANTS.len());
    // At least the five spellings that differ only in case must be accepted and limited.
    assert!(limited >= 5);
}

#[test]
fn confusables_in_non_ascii_names_are_rejected() {
    for name in [
        "Üb\u{435}rweisung",
        "Überweisung\u{fe0f}",
        "Über\u{34f}weisung",
        "\u{440}ay_ü",
    ] {
        let message = call(name);
        assert!(pre_exec(&message, agent()).is_err(), "{name:?}");
    }
}

#[test]
fn legitimate_names_are_accepted() {
    let legitimate = [
        "bash",
        "db.read",
        "web/search",
        "mcp:files:read_file",
        "get weather",
        "send-mail",
        "str_replace_editor",
        "naïve_search",
        "поиск_файлов",
        "検索",
        "ファイルを読む",
        "搜索",
        "파일_읽기",
        "بحث",
        "Überweisung",
        "🔧 fix",
        "\u{2699}\u{fe0f} settings",
        "get_погода",
        "PDFを読む",
        "yazıcı_aç",
    ];
    for name in legitimate.into_iter().chain(REAL_TOOL_NAMES.split_whitespace()) {
        let message = call(name);
        assert!(pre_exec(&message, agent()).is_ok(), "{name}");
    }
}
