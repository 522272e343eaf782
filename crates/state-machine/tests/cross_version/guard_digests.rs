//! Tests that the digest of a guard is stable.

use haltgate_state_machine::Guard;

/// Guard digests are stored in audit entries and in tickets (signed authorizations to execute a
/// call), so they must never change.
#[test]
fn guard_digests_are_stable() {
    let streak_guard = || Guard {
        breakers: haltgate_decision::Breakers {
            name_streak: Some(5),
            result_aware: true,
            ..haltgate_decision::Breakers::off()
        },
        ..Guard::default()
    };
    let extended_guard = Guard {
        budget: Some(haltgate_decision::NanoUsd::new(1)),
        max_tokens: Some(2),
        parent: Some(haltgate_decision::GuardId::parse("root").unwrap()),
        ..streak_guard()
    };
    let digests = [streak_guard(), extended_guard, Guard::default()].map(|guard| guard.digest().to_string());
    assert_eq!(
        digests,
        [
            "f71facc36156a662af38e1168b06e49172e36bff93bab466b80974ac19ebaa0b",
            "b80ad2f24c5e9a2ec81d17997f7e839681d2871f86c097caaf786ff46eea00ff",
            "142aff0b1102a566f6d63b76cd1e2012c72ba019428b89217a49ba683b5b8530"
        ]
    );
}
