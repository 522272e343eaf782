//! Tests how a guard is combined with the presets that it extends.

use haltgate_conversions::guard_config::{guard, guard_config, limits};
use haltgate_decision::{Signal, Signals};
use haltgate_protocol::guard_config::{file, presets};
use haltgate_protocol::proto::shackle::v1::{GuardConfig, Inspect, Rule, RuleEffect};

fn parse(text: &str) -> GuardConfig {
    file::parse(text).unwrap()
}

/// Returns the guard as a node would store it.
fn stored(text: &str) -> GuardConfig {
    guard_config(&guard(&parse(text)).unwrap())
}

fn rule(config: &GuardConfig, id: &str) -> Rule {
    config.rules.iter().find(|rule| rule.id == id).unwrap().clone()
}

fn inspections(config: &GuardConfig, tool: &str) -> Vec<Inspect> {
    let entries = config
        .tools
        .iter()
        .filter(|entry| entry.tool.eq_ignore_ascii_case(tool));
    entries.flat_map(|entry| entry.inspect.clone()).collect()
}

fn appended(names: &[&str]) -> String {
    let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
    file::appendable(presets::expand(&names).unwrap()).unwrap()
}

#[test]
fn stored_guard_has_the_content_of_its_presets_and_survives_a_round_trip() {
    let first = stored("extends = ['prod']\nworkspace = ['/srv/app', '.']");
    assert!(first.extends.is_empty());
    assert_eq!(first.label_hold_seconds, Some(86_400));
    assert_eq!(rule(&first, "unlisted-tool").effect(), RuleEffect::Ask);
    assert_eq!(stored(&file::format(&first).unwrap()), first);
}

#[test]
fn order_and_repetition_of_presets_do_not_matter() {
    assert_eq!(
        stored("extends = ['solo', 'flow', 'content', 'solo']"),
        stored("extends = ['flow', 'solo']")
    );
}

#[test]
fn every_preset_except_sp1_protects_haltgate_first() {
    for name in ["base", "content", "flow", "solo", "team", "repo", "prod", "risk"] {
        let config = stored(&format!(
            "extends = ['{name}']\nrules = [{{ id = 'own', tools = ['x'] }}]"
        ));
        let first = config
            .rules
            .iter()
            .take(3)
            .map(|rule| (rule.id.as_str(), rule.effect()));
        let expected = ["haltgate.command", "haltgate.access", "own"].map(|id| (id, RuleEffect::Deny));
        assert_eq!(Vec::from_iter(first), expected, "{name}");
    }
    assert!(!guard(&parse("extends = ['sp1']")).unwrap().requires_inspection());
}

#[test]
fn content_has_one_rule_per_risk_signal() {
    let config = stored("extends = ['content']");
    for signal in Signal::ALL {
        let is_risk = !(Signals::ASSURANCES | Signals::UNRESOLVED).has(*signal)
            && !signal.as_str().ends_with(".unlisted");
        let is_its_rule = |rule: &Rule| rule.id == signal.as_str() && rule.signals == [signal.as_str()];
        assert_eq!(config.rules.iter().any(is_its_rule), is_risk, "{signal}");
    }
}

/// With the same catalog, two presets find the same signals. It is then enough to compare rules.
#[test]
fn stricter_preset_has_the_same_catalog_and_keeps_every_restriction() {
    for names in [["solo", "team"], ["team", "prod"], ["team", "repo"]] {
        let [lenient, strict] = names.map(|name| stored(&format!("extends = ['{name}']")));
        assert_eq!(lenient.tools, strict.tools, "{names:?}");
        for old in lenient
            .rules
            .iter()
            .filter(|old| old.effect() != RuleEffect::Note)
        {
            let new = rule(&strict, &old.id);
            assert!(
                [old.effect(), RuleEffect::Deny].contains(&new.effect()),
                "{}",
                old.id
            );
            assert!(
                new.expr == old.expr || new.expr.starts_with(&format!("{} || ", old.expr)),
                "{}",
                old.id
            );
            assert_eq!(
                *old,
                Rule {
                    effect: old.effect,
                    expr: old.expr.clone(),
                    ..new
                }
            );
        }
    }
}

#[test]
fn own_rule_replaces_the_rule_with_its_id() {
    let config = stored(
        "extends = ['solo']
         rules = [
           { id = 'sql.drop_table', effect = 'ask' },
           { id = 'shell.publish', effect = 'note' },
           { id = 'shell.privilege', effect = 'deny', tools = ['deploy'] },
         ]",
    );
    assert_eq!(config.rules.len(), stored("extends = ['solo']").rules.len());
    let relaxed = rule(&config, "sql.drop_table");
    assert_eq!(
        (relaxed.effect(), relaxed.ignore_unresolved),
        (RuleEffect::Ask, true)
    );
    assert_eq!(relaxed.signals, ["sql.drop_table"]);
    assert_eq!(rule(&config, "shell.publish").effect(), RuleEffect::Note);
    assert!(rule(&config, "shell.privilege").signals.is_empty());
}

#[test]
fn own_setting_replaces_that_of_a_preset() {
    let config = stored("extends = ['prod', 'sp1']\nrisk.label_hold_seconds = 0\nbreakers.loop_repeats = 4");
    assert_eq!(
        (config.label_hold_seconds, config.max_repeat_calls),
        (Some(0), Some(3))
    );
    let breakers = config.breakers.unwrap();
    assert_eq!(
        (breakers.loop_repeats, breakers.ignore_results),
        (Some(4), Some(true))
    );
}

#[test]
fn own_inspection_replaces_only_that_of_the_same_argument() {
    let config = stored(
        "extends = ['team']
         tools = [
           { tool = 'bash', inspect = [{ path = ['command'], as = 'shell', allowlist = ['deploy'] }] },
           { tool = 'edit', inspect = [{ path = ['file'], as = 'path' }] },
           { tool = 'Write', irreversible = true },
         ]",
    );
    let [shell] = inspections(&config, "bash").try_into().unwrap();
    assert_eq!([shell.allowlist, shell.cwd], [["deploy"], ["workdir"]]);
    let [own, built_in] = inspections(&config, "edit").try_into().unwrap();
    assert_eq!((own.optional, built_in.optional), (false, true));
    assert_eq!(
        inspections(&config, "write"),
        inspections(&stored("extends = ['team']"), "write")
    );
}

#[test]
fn own_repeat_limit_also_applies_to_shell_tools() {
    let is_exempt = |text: &str| {
        let breakers = stored(&format!("extends = ['solo']\n{text}")).breakers;
        breakers.unwrap_or_default().polling_tools.is_some()
    };
    assert!(is_exempt("") && is_exempt("breakers.max_polling_repeats = 100"));
    assert!(!is_exempt("max_repeat_calls = 3") && !is_exempt("breakers.loop_repeats = 3"));
}

#[test]
fn appended_presets_give_the_same_guard_as_extends() {
    let own = "max_total_calls = 9\n[[tools]]\ntool = 'read'\n";
    let extended = stored(&format!("extends = ['prod']\n{own}"));
    assert_eq!(stored(&format!("{own}{}", appended(&["prod"]))), extended);
    let twice = stored(&format!("{own}{}{}", appended(&["flow"]), appended(&["team"])));
    assert_eq!(
        twice.rules.len(),
        stored("extends = ['flow', 'team']").rules.len()
    );
    let error = file::parse(&format!(
        "breakers.latch_scope = 'session'\n{}",
        appended(&["prod"])
    ))
    .unwrap_err();
    assert!(
        error.to_string().starts_with("`latch_scope` is set both"),
        "{error}"
    );
}

#[test]
fn presets_without_shared_state_are_valid_limits_of_a_run() {
    for name in ["content", "flow", "solo", "repo", "team"] {
        limits(&parse(&format!("extends = ['{name}']\nworkspace = ['.']"))).unwrap();
        limits(&parse(&appended(&[name]))).unwrap();
    }
    assert_eq!(
        limits(&parse("extends = ['prod']")).unwrap_err().field,
        "limits.extends"
    );
}

#[test]
fn errors_name_the_cause() {
    for (text, expected) in [
        (
            "extends = ['tean']",
            "`tean`, which is not a preset; the presets are base,",
        ),
        ("extends = ['solo', 'prod']", "combines `solo` and `team`"),
        ("extends = ['team']\nrules = [{ id = 'a b' }]", "rules[0].id"),
        ("workspace = ['src']", "is not an absolute path"),
        (
            "workspace = ['/srv/..']",
            "is the root directory or a home directory",
        ),
        (
            "workspace = ['/home/ann']",
            "is the root directory or a home directory",
        ),
    ] {
        let error = guard(&parse(text)).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn level_inherits_from_the_preset_and_raises_its_higher_levels() {
    let config = stored(
        "extends = ['risk']\nrisk.levels = [{ level = 3, evidence = 2, eligible = ['approver/lead-*'] }]",
    );
    let rows = config.levels.iter().map(|row| {
        (
            row.level,
            row.points,
            row.approvers,
            row.evidence,
            row.eligible.len(),
        )
    });
    assert_eq!(
        Vec::from_iter(rows),
        [(2, 30, 1, 0, 0), (3, 50, 2, 2, 1), (4, 70, 3, 2, 1)]
    );
}
