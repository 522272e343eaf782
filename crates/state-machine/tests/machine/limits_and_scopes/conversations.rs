//! Tests the limit on the conversations of a session.

use haltgate_decision::Reason;
use haltgate_state_machine::command::PreExec;
use haltgate_state_machine::row::Key;
use haltgate_state_machine::row::conversation::{CONVERSATIONS_MAX, ConversationMarkers};
use haltgate_state_machine::{Command, Guard};

use super::fixture::World;
use crate::log_batches::{batch, run};

fn call(world: &World, number: u64, request: u64) -> PreExec {
    let markers = ConversationMarkers {
        request,
        previous: Vec::new(),
        next: vec![request + (1 << 32)],
    };
    PreExec {
        conversation: Some(Box::new(markers)),
        ..world.default_call(number)
    }
}

#[test]
fn idle_conversations_are_forgotten_while_an_active_one_stays_stopped() {
    let mut world = World::with_guard(Guard::default());
    let calls = CONVERSATIONS_MAX + 500;
    for number in 1..calls {
        let request = if number % 500 == 1 { 0 } else { number };
        let commands = vec![Command::PreExec(call(&world, number, request))];
        // `World::apply` would check all rows after each call.
        world.index += 1;
        world.now += 1;
        let batch = batch(world.index, world.now, commands);
        run(&mut world.rows, &[], world.index, &batch);
    }
    assert_eq!(world.call(call(&world, calls, 0)), Ok(Reason::CircuitOpen));
    assert!(!world.tripped());
    let count = |test: fn(&&Key) -> bool| u64::try_from(world.rows.keys().filter(test).count()).unwrap();
    assert_eq!(
        count(|key| matches!(key, Key::Conversation(..))),
        CONVERSATIONS_MAX
    );
    assert_eq!(
        count(|key| matches!(key, Key::ConversationIndex(..))),
        2 * CONVERSATIONS_MAX
    );
}
