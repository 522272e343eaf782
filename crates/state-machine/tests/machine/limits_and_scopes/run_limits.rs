//! Tests the bound on the number of runs whose limits are retained for the longer period.

use haltgate_decision::{NanoUsd, SessionKey};
use haltgate_state_machine::command::{EndSession, Register};
use haltgate_state_machine::row::run::{LIMITED_RUNS_MAX, RUN_LIMITS_RETENTION, RUN_RETENTION};
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{Command, Guard, Reply, ScopeId};

use super::fixture::{World, register};
use crate::log_batches::{batch, run};

#[test]
fn runs_beyond_the_bound_are_accepted_and_retained_for_a_day() {
    let mut rows = World::with_guard(Guard::default()).rows;
    for (key, row) in &mut rows {
        if let (Key::ScopeState(ScopeId::Agent(..)), Row::ScopeState(agent)) = (key, row) {
            agent.limited_runs = Some(LIMITED_RUNS_MAX - 1);
        }
    }
    let Command::Register(template) = register() else {
        panic!("expected a registration")
    };
    for (index, key) in [(10, "first"), (20, "second")] {
        let register = Command::Register(Register {
            session_key: Some(SessionKey::parse(key).unwrap()),
            limits: Some(Box::new(Guard {
                budget: Some(NanoUsd::new(5)),
                ..Guard::default()
            })),
            ..template.clone()
        });
        let reply = run(&mut rows, &[], index, &batch(index, 1, vec![register]))
            .replies
            .pop();
        let Some(Reply::Registered(registered)) = reply else {
            panic!("{reply:?}")
        };
        let end = Command::EndSession(EndSession {
            by: template.by.clone(),
            session: registered.session,
        });
        run(&mut rows, &[], index + 1, &batch(index + 1, 1, vec![end]));
    }
    let retentions = rows.values().filter_map(|row| match row {
        Row::Run(run) => run.retention(),
        _ => None,
    });
    assert_eq!(Vec::from_iter(retentions), [RUN_LIMITS_RETENTION, RUN_RETENTION]);
}
