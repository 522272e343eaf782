//! Tests the replies that are stored for retries of a command that engages a halt.

use haltgate_state_machine::command::{Engage, Request};
use haltgate_state_machine::row::{HaltMode, Row, StoredReply};
use haltgate_state_machine::version::OLDEST;
use haltgate_state_machine::{Command, Reply, Scope};

use crate::fixture::{World, root};

#[test]
fn engage_reply_includes_the_halt_but_the_stored_reply_does_not() {
    let engage = |id: &str| {
        Command::Engage(Engage {
            by: root(),
            scope: Scope::Global,
            reason: "drill".into(),
            incident_id: String::new(),
            request: Request {
                id: haltgate_decision::RequestId::parse(id).unwrap(),
                payload: haltgate_decision::Digest::sha256(b""),
            },
            mode: HaltMode::Halt,
            ttl: None,
            two_person: false,
        })
    };
    let mut world = World::initialized();
    // Each case is a request ID, whether the halt was already engaged before that request, and the
    // length of the halt's history in the reply. The last two requests are retries.
    for (id, already_engaged, history_length) in [
        ("a", false, 1),
        ("b", true, 2),
        ("c", true, 3),
        ("b", true, 3),
        ("a", false, 3),
    ] {
        let replies = world.send(OLDEST, vec![engage(id)]).unwrap();
        let Reply::Halt(reply) = &replies[0] else {
            panic!("{replies:?}");
        };
        let halt = reply.halt.as_ref().unwrap();
        let was_engaged = halt.was_engaged_before(reply.position.halt_epoch);
        assert_eq!(
            (was_engaged, halt.history.len()),
            (already_engaged, history_length),
            "{id}"
        );
    }
    // The replies that are stored for retries of `a`, `b` and `c` must omit the halt.
    let is_stored_without_halt = |row: &Row| match row {
        Row::IdempotencyRecord(recorded) => matches!(&recorded.reply, StoredReply::Reply(reply)
            if matches!(&**reply, Reply::Halt(reply) if reply.halt.is_none())),
        _ => false,
    };
    assert_eq!(
        world
            .rows
            .values()
            .filter(|row| is_stored_without_halt(row))
            .count(),
        3
    );
}
