//! Tests that the digest of a guard (a set of limits and policy rules) is stable.

use machine::Guard;

/// Guard digests are stored in audit entries and in tickets (signed authorizations to execute a
/// call), so they must never change.
#[test]
fn guard_digests_are_stable() {
    let storm_and_cycle_guard = || Guard {
        breakers: decision::Breakers {
            storm: Some(Default::default()),
            cycle: Some(Default::default()),
            result_aware: true,
            ..decision::Breakers::off()
        },
        ..Guard::default()
    };
    let extended_guard = Guard {
        budget: Some(decision::NanoUsd::new(1)),
        max_tokens: Some(2),
        parent: Some(decision::GuardId::parse("root").unwrap()),
        ..storm_and_cycle_guard()
    };
    let digests =
        [storm_and_cycle_guard(), extended_guard, Guard::default()].map(|guard| guard.digest().to_string());
    assert_eq!(
        digests,
        [
            "5728f70b67a7d373a7fb3b12cf1ec9a2a430b5f0a66b4f0c9396d9026e3d1b9f",
            "cd44f6492c14775bb8b9a2afb6425863ae763f9a2b6c4aae7248bcd8f58d746e",
            "2efe2862be80b8eb04b1d8ebf25be11b13e9dcc664c6886c8195a3bf878d0d8f"
        ]
    );
}
