//! Tests the limit on the tombstones that erasures of recorded arguments leave in the state.

use haltgate_decision::{AgentId, DurationNs, OrganizationId, Timestamp};
use haltgate_state_machine::command::EraseArguments;
use haltgate_state_machine::row::erasure::{ERASURES_PER_ORGANIZATION_MAX, Erasure, ErasureScope};
use haltgate_state_machine::row::{Key, Row};
use haltgate_state_machine::{Command, Guard, Reply};

use super::fixture::{World, request, root};

fn erase(world: &mut World, request_id: &str, scope: &str, older_than_ns: u64) -> bool {
    let reply = world.apply(Command::EraseArguments(EraseArguments {
        by: root(),
        scope: scope.parse().unwrap(),
        session_organization: None,
        older_than: DurationNs::from_nanos(older_than_ns),
        reason: "test".to_owned(),
        request: request(request_id),
    }));
    matches!(reply, Reply::Done(_))
}

#[test]
fn full_organization_makes_room_by_erasing_its_older_arguments() {
    let mut world = World::with_guard(Guard::default());
    for number in 0..ERASURES_PER_ORGANIZATION_MAX {
        let agent = AgentId::parse(&format!("bot-{number}")).unwrap();
        let scope = ErasureScope::Agent(OrganizationId::parse("acme").unwrap(), agent);
        let (key, until) = (Key::Erasure(scope.id()), Timestamp::from_nanos(50));
        world.rows.insert(key, Row::Erasure(Erasure { scope, until }));
    }
    world.now = 100;
    assert!(!erase(&mut world, "a", "org/acme/agent/new", 0));
    assert!(erase(&mut world, "b", "org/acme/agent/bot-1", 0));
    assert!(erase(&mut world, "c", "org/acme2/agent/new", 0));
    // This erasure does not cover the others, so it must not replace them.
    assert!(erase(&mut world, "d", "org/acme", 51));
    assert!(!erase(&mut world, "e", "org/acme/agent/new", 0));
    assert!(erase(&mut world, "f", "org/acme", 50));
    assert!(erase(&mut world, "g", "org/acme/agent/new", 0));
}

#[test]
fn neither_a_retry_nor_an_erasure_by_age_changes_an_earlier_erasure() {
    let mut world = World::with_guard(Guard::default());
    world.now = 100;
    assert!(erase(&mut world, "a", "org/acme", 0));
    world.now = 200;
    assert!(erase(&mut world, "a", "org/acme", 0) && erase(&mut world, "b", "org/acme", 150));
    let erasures = Erasure::all(&world.rows).unwrap();
    assert_eq!(
        Vec::from_iter(erasures.iter().map(|erasure| erasure.until.nanos())),
        [100]
    );
}
