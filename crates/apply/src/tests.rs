use haltgate_state_machine::GuardScope;
use proptest::prelude::{ProptestConfig, proptest};

use crate::file::Syntax;
use crate::plan::{Plan, Step};
use crate::state::{State, guard_rows};
use crate::{diff, file, guard_order};

fn parse(text: &str) -> State {
    file::parse(text).unwrap()
}

/// Describes the commands that apply `new` with pruning, in order.
fn commands(old: &str, new: &str) -> Vec<String> {
    describe_plan(&Plan::new(&parse(old), &parse(new), true).unwrap())
}

fn describe_plan(plan: &Plan) -> Vec<String> {
    let describe = |step: &Step| match step {
        Step::SetLimit(scope, limit) => format!("{scope} {limit}"),
        Step::SetMeter(scope, meter) => format!("{scope}#{} {meter}", meter.name),
        Step::RemoveMeter(scope, name) => format!("remove {scope}#{name}"),
        Step::WriteGuards(bundle) => {
            let verb = |is_deletion| if is_deletion { "delete" } else { "put" };
            Vec::from_iter(
                bundle
                    .iter()
                    .map(|put| format!("{} {}", verb(put.guard.deleted), put.scope)),
            )
            .join(", ")
        }
    };
    plan.stages.iter().flatten().flatten().map(describe).collect()
}

/// Returns a file with a default guard and more organizations than fit in one bundle.
fn many(default: &str, each: &str) -> String {
    let tables =
        (0..17).map(|number| format!("[organizations.o{number}]\nbudget = 1\nguard = {{ {each} }}\n"));
    format!("default = {{ {default} }}\n{}", String::from_iter(tables))
}

#[test]
fn invalid_file_is_rejected_with_the_path_of_the_field() {
    let current = parse("[organizations.a]\nbudget = 1\nmeters.m = { amount = 1, period = 'day' }");
    for (text, field) in [
        ("budgets = 1", "budgets"),
        ("budget = 0", "budget"),
        ("budget = nan", "budget"),
        ("budget = true", "budget"),
        ("agents.'b/c' = {}", "agents.b/c"),
        ("agents.b.agents.c = {}", "agents.b"),
        (
            "agents.b.meters.m = { amount = 1, period = 'day' }",
            "agents.b.budget",
        ),
        (
            "guards.g.meters.m = { amount = 1, period = 'day' }",
            "guards.g.budget",
        ),
        (
            "budget = 1\nmeters.m = { amount = 1, period = 'week' }",
            "meters.m",
        ),
        (
            "budget = 1\nmeters.n = { amount = 1, period = 'day', time_zone = 'Berlin' }",
            "meters.n.time_zone",
        ),
        ("guard.max_total_calls = 'many'", "guard.max_total_calls"),
        (
            "guard.rules = [{ id = 'r', expr = '1 +' }]",
            "guard.rules[0].expr",
        ),
        ("guard.parent_guard_id = 'missing'", "guard"),
        ("guards.g.guard.parent_guard_id = 'g'", "guards.g.guard"),
    ] {
        let plan = file::parse(&format!("[organizations.a]\n{text}"))
            .and_then(|new| Plan::new(&current, &new, false));
        assert_eq!(
            plan.unwrap_err().field,
            format!("organizations.a.{field}"),
            "{text}"
        );
    }
    let duplicate = file::parse(r#"{"organizations": {"a": {}, "a": {}}}"#).unwrap_err();
    assert!(duplicate.reason.contains("duplicate key `a`"));
    assert_eq!(
        Plan::new(&current, &parse(""), true).unwrap_err().field,
        "organizations"
    );
}

#[test]
fn exported_file_has_no_differences() {
    let state = parse(
        "ceiling.max_total_calls = 9
         [organizations.a]
         budget = 0.1
         guard.extends = ['team']
         meters.m = { amount = 5, unit = 'calls', period = 'day', time_zone = '-00:30' }
         meters.n = { amount = 2.5, period = 'week', time_zone = 'Europe/Berlin', alerts = [80] }
         agents.b.budget = 'suspended'
         guards.g.guard = {}",
    );
    for syntax in [Syntax::Toml, Syntax::Json] {
        let plan = Plan::new(&state, &parse(&file::format(&state, syntax).unwrap()), true).unwrap();
        assert!(diff::changes(&state, &plan.target).unwrap().is_empty());
        assert_eq!(plan.stages.iter().flatten().flatten().count(), 0);
    }
}

#[test]
fn new_organization_is_funded_after_its_restrictions_exist() {
    let new = "[organizations.a]
        budget = 5
        meters.m = { amount = 1, period = 'day' }
        guards.child.guard.parent_guard_id = 'root'
        guards.root.guard = {}";
    let expected = [
        "org/a suspended",
        "org/a#m 1.00 usd period day",
        "put org/a/guard/root, put org/a/guard/child",
        "org/a 5.00",
    ];
    assert_eq!(commands("", new), expected);
}

#[test]
fn accounts_are_tightened_before_guards_change_and_loosened_afterward() {
    let old = "[organizations.a]
        budget = 5
        meters.m = { amount = 1, period = 'day', tools = ['x'] }
        meters.n = { amount = 1, period = 'day' }
        guard.max_total_calls = 5";
    let new = "[organizations.a]
        budget = 50
        meters.m = { amount = 2, period = 'day', tools = ['y'] }
        agents.b = { budget = 5, guard.max_total_calls = 5 }";
    let expected = [
        r#"org/a#m 1.00 usd period day tool "y" tool "x""#,
        "org/a/agent/b 5.00",
        "put org/a/agent/b, delete org/a",
        "org/a 50.00",
        r#"org/a#m 2.00 usd period day tool "y""#,
        "remove org/a#n",
    ];
    assert_eq!(commands(old, new), expected);
}

#[test]
fn pruning_keeps_suspensions_and_the_budgets_that_guards_set() {
    let new = "[organizations.a]\nguard = { budget_usd = 2, budget_scope = 'per_agent' }";
    let old = format!(
        "default.max_total_calls = 5
         {new}
         budget = 9
         agents = {{ opened.budget = 2, raised.budget = 7, stopped.budget = 'suspended' }}
         guards.g.budget = 1
         [organizations.gone]
         guard.max_total_calls = 1"
    );
    let expected = [
        "org/gone suspended",
        "org/a/agent/raised 2.00",
        "delete org/gone",
        "org/a/guard/g unlimited",
    ];
    assert_eq!(commands(&old, new), expected);
}

#[test]
fn changed_budget_of_a_guard_reaches_its_existing_account_without_pruning() {
    let old = parse(
        "[organizations.a]
         budget = 50
         guards.g.budget = 'unlimited'
         guards.stopped.budget = 'suspended'
         agents.b.budget = 50",
    );
    let new = parse(
        "[organizations.a]
         guard = { budget_usd = 3, budget_scope = 'per_organization' }
         guards.g.guard.budget_usd = 1
         guards.stopped.guard.budget_usd = 1
         agents.b.guard = { budget_usd = 2, budget_scope = 'per_agent' }",
    );
    let mut limits = describe_plan(&Plan::new(&old, &new, false).unwrap());
    limits.retain(|command| !command.starts_with("put"));
    limits.sort();
    assert_eq!(limits, ["org/a 3.00", "org/a/agent/b 2.00", "org/a/guard/g 1.00"]);
}

#[test]
fn policy_key_of_a_tenant_blocks_neither_its_suspension_nor_other_tenants() {
    let key = format!(
        "guard.policy_keys = ['{}']",
        haltgate_decision::hex(&haltgate_audit::Signer::from_seed(&[7; 32]).public())
    );
    let old = parse(&format!(
        "[organizations.a]\nbudget = 5\n{key}\n[organizations.b]\nbudget = 5"
    ));
    for (new, expected) in [
        (
            "default.max_total_calls = 9",
            &["org/a suspended", "put default", "org/b 9.00"][..],
        ),
        ("organizations.a = { budget = 9, guard = {} }", &["org/b 9.00"]),
    ] {
        let plan = Plan::new(&old, &parse(&format!("{new}\norganizations.b.budget = 9")), true).unwrap();
        assert_eq!(describe_plan(&plan), expected);
        assert_eq!(plan.blocked[0].field, "organizations.a.guard");
    }
    // A restriction could be moving from the default guard to the one that cannot be changed.
    let new = parse("default = {}\norganizations.a.guard.max_total_calls = 9");
    assert!(Plan::new(&old, &new, false).is_err());
}

#[test]
fn declared_meters_replace_those_that_the_tenant_set() {
    let file = |period| {
        parse(&format!(
            "[organizations.a]
             budget = 5
             meters.same = {{ amount = 1, period = 'day' }}
             meters.other = {{ amount = 1, period = '{period}' }}"
        ))
    };
    let mut old = file("week");
    for settings in old.values_mut() {
        settings.tenant_meters = settings.meters.keys().cloned().collect();
    }
    let plan = Plan::new(&old, &file("day"), false).unwrap();
    let expected = [
        "remove org/a#other",
        "org/a#other 1.00 usd period day",
        "org/a#same 1.00 usd period day",
    ];
    assert_eq!(describe_plan(&plan), expected);
    assert_eq!(diff::changes(&old, &plan.target).unwrap().len(), 2);
}

#[test]
fn limit_that_moves_between_guards_is_added_before_it_is_removed() {
    let (above, below) = (many("max_total_calls = 5", ""), many("", "max_total_calls = 5"));
    assert_eq!(commands(&above, &below).last().unwrap(), "put default");
    assert_eq!(commands(&below, &above).first().unwrap(), "put default");
}

#[test]
fn change_without_a_safe_order_is_rejected() {
    let (calls, tokens) = ("max_total_calls = 5", "max_tokens = 5");
    let error = Plan::new(&parse(&many(calls, tokens)), &parse(&many(tokens, calls)), false).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("default: 18 guards must change together"),
        "{error}"
    );
}

/// The tables of the guards that the property test varies. All of them are on one path.
const LEVELS: [&str; 4] = [
    "default",
    "organizations.a.guard",
    "organizations.a.agents.b.guard",
    "organizations.a.guards.g.guard",
];

/// Returns a configuration with two limits at each level. The guards of other agents, which have the
/// limit `filler`, keep the change from fitting in one bundle.
fn with_limits(limits: [(u8, u8); 4], filler: u8) -> State {
    let mut text = String::new();
    for (table, (calls, tokens)) in LEVELS.iter().zip(limits) {
        text += &format!("{table} = {{ max_total_calls = {calls}, max_tokens = {tokens} }}\n");
    }
    for number in 0..17 {
        text += &format!("organizations.a.agents.x{number}.guard.timeout_seconds = {filler}\n");
    }
    parse(&text)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn every_intermediate_state_is_as_strict_as_the_old_or_the_new_one(
        old in proptest::array::uniform4((1..9_u8, 1..9_u8)),
        new in proptest::array::uniform4((1..9_u8, 1..9_u8)),
    ) {
        check_intermediate_states(&with_limits(old, 90), &with_limits(new, 60));
    }
}

fn check_intermediate_states(old: &State, new: &State) {
    let [agent, named] = ["org/a/agent/b", "org/a/guard/g"].map(|scope| scope.parse::<GuardScope>().unwrap());
    let mut state = old.clone();
    for step in Plan::new(old, new, true)
        .unwrap()
        .stages
        .into_iter()
        .flatten()
        .flatten()
    {
        let Step::WriteGuards(bundle) = step else {
            panic!("only guards differ")
        };
        for put in bundle {
            state.get_mut(&put.scope).unwrap().guard = Some(put.guard);
        }
        for selected in [None, named.named()] {
            let [now, ends @ ..] = [&state, old, new].map(|state| {
                let path = guard_order::path(&guard_rows(state), &agent, selected).unwrap();
                (
                    path.effective().max_total_calls.unwrap(),
                    path.effective().max_tokens.unwrap(),
                )
            });
            assert!(
                ends.iter().any(|end| now.0 <= end.0 && now.1 <= end.1),
                "{now:?} {ends:?}"
            );
        }
    }
    assert!(diff::changes(&state, new).unwrap().is_empty());
}
