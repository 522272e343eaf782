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
            "1c5c9a4257e41660bbd3728e9db36840251090d6af22862d0ace1de37b0e6bee",
            "ece359d3ffaaf7612a1400ce53671c218b1ad10a232767041f6def03654c40e0",
            "14312c6401320204120d5df2f63ecec686934deb296c8eb5882b508d518d29d3"
        ]
    );
}
