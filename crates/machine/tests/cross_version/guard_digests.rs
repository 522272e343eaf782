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
            "ab25413b511fd09e23b08222dd46e2bc9560c94f2ea1ac4609b79f7794cf101c",
            "48c80b0e6e0bbf0455e52ea77978347ef9e180bc2dbc5be675ae2f44e7954c16",
            "6d40b107f436b1bb237c99ac8fbf9663bfabd0de449d45c043a6c60f13d56942"
        ]
    );
}
