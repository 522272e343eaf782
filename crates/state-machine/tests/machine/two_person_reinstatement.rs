//! Tests that one admin cannot remove the two-person rule from a revocation.

use haltgate_state_machine::command::{Principal, SetRevocation};
use haltgate_state_machine::{Command, Guard, Reply};

use crate::sample_values::request;
use crate::sign_in::fixture::{World, caller};

#[test]
fn revoking_again_keeps_the_two_person_rule() {
    let mut world = World::with_guard(Guard::unlimited());
    let set_revocation = |by: Principal, key_name: &str, revoke, two_person, id: &str| {
        Command::SetRevocation(SetRevocation {
            by,
            revocation_key: format!("org/acme/operator/{key_name}"),
            revoke,
            reason: "lost".into(),
            request: request(&format!("{key_name}-{id}"), ""),
            caller_keys: Vec::new(),
            two_person,
            quorum_checked_at: None,
        })
    };
    let (ann, attacker) = (
        || caller("org/acme/admin/ann"),
        || Principal::cluster_wide("org/acme/admin/x"),
    );
    // Each case is an identity and its revocations in order, as (revoker, `two_person`).
    let cases = [
        ("olga", [(ann(), true), (attacker(), false)]),
        ("omar", [(attacker(), false), (ann(), true)]),
    ];
    for (key_name, revocations) in cases {
        for (by, two_person) in revocations {
            let reply = world.apply(set_revocation(by, key_name, true, two_person, "revoke"));
            assert!(matches!(reply, Reply::Done(_)), "{reply:?}");
        }
        let restore = set_revocation(ann(), key_name, false, false, "restore");
        assert!(
            matches!(world.apply(restore), Reply::NeedsSecondApprover(_)),
            "{key_name}"
        );
    }
}
