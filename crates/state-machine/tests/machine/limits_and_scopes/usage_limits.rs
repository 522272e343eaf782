//! Tests the limits on the agents, models and tools that the usage totals list.

use std::collections::BTreeMap;

use haltgate_decision::{AgentId, Attribute, NanoUsd, Timestamp, ToolName};
use haltgate_state_machine::command::{EndSession, PreExec, Principal};
use haltgate_state_machine::invariants::AuditedUsage;
use haltgate_state_machine::query::{self, UsageFilter};
use haltgate_state_machine::row::usage::{AGENTS_MAX, NAMES_MAX, OTHER};
use haltgate_state_machine::row::{Key, UsageTotals};
use haltgate_state_machine::{Command, Guard, Reply};

use super::fixture::{World, register, root};
use crate::log_batches::{batch, run};

const HOUR: u64 = 3_600_000_000_000;

/// Returns the totals for each name, after comparing them with the audit log.
fn totals(world: &World, dimension: Attribute) -> BTreeMap<String, UsageTotals> {
    let mut audited = AuditedUsage::default();
    world
        .entries
        .iter()
        .for_each(|entry| audited.push(entry).unwrap());
    assert_eq!(audited.differences(&world.rows), [""; 0]);
    let filter = UsageFilter {
        organization: None,
        agent: None,
        range: Timestamp::ZERO..Timestamp::MAX,
        interval: None,
        group_by: vec![dimension],
        conditions: Vec::new(),
    };
    let groups = query::usage(&world.rows, &root(), &filter)
        .unwrap()
        .unwrap()
        .groups;
    let name = |group: query::UsageGroup| format!("{}{}{}", group.agent, group.name.model, group.name.tool);
    groups
        .into_iter()
        .map(|(group, totals)| (name(group), totals))
        .collect()
}

fn call(world: &mut World, number: u64, tool: &str) {
    let call = PreExec {
        tool: ToolName::parse(tool).unwrap(),
        ..world.default_call(number)
    };
    world.call(call).unwrap();
}

#[test]
fn names_beyond_the_daily_limit_are_counted_as_other() {
    let mut world = World::with_guard(Guard::default());
    for number in 1..=30 {
        call(&mut world, number, &format!("tool-{number}"));
    }
    // The limit applies to the day, so a new hour does not make room. Models still have room.
    world.now += HOUR;
    call(&mut world, 31, "tool-1");
    call(&mut world, 32, "tool-32");
    for number in 33..=42 {
        call(&mut world, number, &format!("(model) model-{number}"));
    }
    let (tools, models) = (totals(&world, Attribute::Tool), totals(&world, Attribute::Model));
    assert_eq!((tools["tool-1"].calls(), tools[OTHER].calls()), (2, 7));
    assert_eq!((models["model-40"].calls(), models[OTHER].calls()), (1, 2));
    // Each map also has the names `(other)` and the empty string.
    assert_eq!(tools.len() + models.len(), NAMES_MAX + 4);

    world.now += 24 * HOUR;
    call(&mut world, 43, "tool-32");
    assert_eq!(totals(&world, Attribute::Tool)["tool-32"].calls(), 1);
}

#[test]
fn long_names_are_cut_between_characters() {
    let mut world = World::with_guard(Guard::default());
    call(&mut world, 1, &"支".repeat(128));
    assert_eq!(
        Vec::from_iter(totals(&world, Attribute::Tool).into_keys()),
        ["支".repeat(42)]
    );
}

#[test]
fn agents_beyond_the_daily_limit_are_counted_as_other_and_expire_in_steps() {
    let mut world = World::with_guard(Guard::default());
    let template = world.default_call(1);
    // This skips the invariants, which read all rows.
    let mut apply = |command| {
        world.index += 1;
        let mut applied = run(
            &mut world.rows,
            &[],
            world.index,
            &batch(world.index, world.now, vec![command]),
        );
        world.entries.extend(applied.entries);
        applied.replies.remove(0)
    };
    for number in 0..AGENTS_MAX + 3 {
        let Command::Register(mut registration) = register() else {
            panic!("not a registration")
        };
        registration.agent = AgentId::parse(&format!("agent-{number}")).unwrap();
        let by = Principal::agent(&registration.organization, &registration.agent);
        registration.by = by.clone();
        let Reply::Registered(registered) = apply(Command::Register(registration)) else {
            panic!("not registered")
        };
        let session = registered.session;
        apply(Command::PreExec(PreExec {
            by: by.clone(),
            session: session.clone(),
            ..template.clone()
        }));
        apply(Command::EndSession(EndSession { by, session }));
    }
    let agents = totals(&world, Attribute::Agent);
    assert_eq!(u32::try_from(agents.len()).unwrap(), AGENTS_MAX + 1);
    assert_eq!(agents[OTHER].cost, NanoUsd::new(3));

    // One command deletes fewer rows than a period has, so its timer has to fire repeatedly.
    let now = 402 * 24 * HOUR;
    for index in world.index + 1.. {
        let replies = run(
            &mut world.rows,
            &[],
            index,
            &batch(index, now, vec![Command::FireTimers]),
        )
        .replies;
        if replies == [Reply::TimersFired(false)]
            && !haltgate_state_machine::is_due(&world.rows, Timestamp::from_nanos(now)).unwrap()
        {
            break;
        }
    }
    let is_usage = |key: &&Key| matches!(key, Key::CurrentUsage(..) | Key::UsagePeriod(..));
    assert_eq!(world.rows.keys().find(is_usage), None);
}
