//! Tests wildcard patterns: matching, validation and worst-case performance.

use haltgate_decision::value::id::ToolName;
use haltgate_decision::value::wildcard_pattern::{Pattern, PatternError, ToolPattern};
use proptest::prelude::*;

/// Columns: pattern | tool name | whether it matches.
const NAMES: &str = "
pay            | pay            | yes
pay            | Pay            | no
pay            | pay2           | no
pay            | xpay           | no
*              | pay            | yes
pay*           | pay            | yes
pay*           | repay          | no
*pay           | repay          | yes
*a*            | pay            | yes
p*y            | py             | yes
p*p            | p              | no
ab*ba          | aba            | no
ab*ba          | abba           | yes
a*b*c          | a1b2b3c        | yes
a*b*c          | acb            | no
**             | pay            | yes
a**b           | ab             | yes
a*b*b          | ab             | no
*ab*ab*        | abab           | yes
*ab*ab*        | abaab          | yes
*ab*ab*        | aabb           | no
mcp.files.*    | mcp.files.read | yes
mcp.files.*    | mcp_files_read | no
p.y            | pay            | no
p?y            | pay            | no
[a-z]*         | pay            | no
pay            | pay*           | no
pay*           | pay*           | yes
pay            | ../pay         | no
pay            | pay;rm         | no
p*             | policy:error   | yes
zahl*          | zahlüng        | yes
*ü*            | zahlüng        | yes
";

#[test]
fn tool_patterns_match_exact_names_and_wildcards() {
    for row in NAMES.lines().filter(|row| !row.is_empty()) {
        let fields: Vec<_> = row.split(" | ").map(str::trim).collect();
        let [pattern, tool, expected] = fields[..] else {
            panic!("{row}")
        };
        let (pattern, tool) = (
            ToolPattern::parse(pattern).unwrap(),
            ToolName::parse(tool).unwrap(),
        );
        assert_eq!(pattern.matches(&tool), expected == "yes", "{row}");
        assert_eq!(ToolPattern::parse(&pattern.to_string()), Ok(pattern));
    }
}

#[test]
fn invalid_patterns_are_rejected() {
    for (text, error) in [
        ("", PatternError::Length),
        ("a\nb", PatternError::Control),
        ("a\0", PatternError::Control),
        ("a\u{85}", PatternError::Control),
    ] {
        assert_eq!(ToolPattern::parse(text), Err(error), "{text:?}");
        assert_eq!(Pattern::parse(text), Err(error), "{text:?}");
    }
    assert!(ToolPattern::parse(&"ü".repeat(128)).is_ok());
    assert_eq!(ToolPattern::parse(&"a".repeat(129)), Err(PatternError::Length));
    assert!(Pattern::parse(&"a".repeat(256)).is_ok());
    assert_eq!(Pattern::parse(&"a".repeat(257)), Err(PatternError::Length));
}

#[test]
fn many_wildcards_do_not_cause_backtracking() {
    let pattern = Pattern::parse(&"a*".repeat(127)).unwrap();
    let text = "a".repeat(1 << 20) + "b";
    assert!(pattern.matches(&text));
    assert!(!Pattern::parse(&("*a".repeat(127) + "*c")).unwrap().matches(&text));
    assert!(
        !Pattern::parse(&(format!("*{}b*b", "a".repeat(250))))
            .unwrap()
            .matches(&text)
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn matching_agrees_with_a_backtracking_matcher(pattern in "[ab*]{1,8}", text in "[ab]{0,10}") {
        fn backtrack(pattern: &[u8], text: &[u8]) -> bool {
            match (pattern, text) {
                ([b'*', rest @ ..], _) => (0..=text.len()).any(|skip| backtrack(rest, &text[skip..])),
                ([literal, rest @ ..], [first, tail @ ..]) => literal == first && backtrack(rest, tail),
                (rest, remaining) => rest.is_empty() && remaining.is_empty(),
            }
        }
        let expected = backtrack(pattern.as_bytes(), text.as_bytes());
        prop_assert_eq!(Pattern::parse(&pattern).unwrap().matches(&text), expected);
    }
}

#[test]
fn both_spellings_of_an_mcp_tool_match() {
    // Columns: pattern, tool, whether a restriction applies, whether a permission applies.
    for (pattern, tool, restricts, permits) in [
        ("mcp__github__delete_*", "mcp__github__delete_repo", true, true),
        ("mcp.github.delete_*", "mcp__github__delete_repo", true, true),
        ("mcp__github__delete_*", "mcp.github.delete_repo", true, true),
        ("mcp.github.*", "MCP__GitHub__push", true, false),
        ("mcp.github.*", "mcp__gitlab__push", false, false),
        ("mcp.a.b__c", "mcp__a__b__c", true, true),
        ("mcp.a__b.c", "mcp__a__b__c", true, false),
        ("mcp.a.b.c", "mcp__a__b__c", false, false),
        ("mcp.a.b.c", "mcp__a__b.c", true, true),
        ("mcp.a.b.c", "mcp__a.b__c", true, false),
        ("mcp.a.*", "mcp__a.b__c", true, false),
        ("mcp__a__b.c", "mcp__a.b__c", false, false),
        ("mcp__a__*", "mcp.a__b.c", true, false),
        ("mcp__a__*", "mcp.a_.c", true, false),
        ("x.a.b", "x__a__b", false, false),
    ] {
        let parsed = haltgate_decision::ToolPattern::parse(pattern).unwrap();
        let name = haltgate_decision::ToolName::parse(tool).unwrap();
        let actual = (parsed.matches_ignore_case(&name), parsed.matches(&name));
        assert_eq!(actual, (restricts, permits), "{pattern} and {tool}");
    }
}
