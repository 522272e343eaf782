//! Tests that the digest of a guard is stable.

use haltgate_state_machine::Guard;

/// Guard digests are stored in audit entries and in tickets (signed authorizations to execute a
/// call), so they must never change.
#[test]
fn guard_digests_are_stable() {
    let storm_and_cycle_guard = || Guard {
        breakers: haltgate_decision::Breakers {
            storm: Some(Default::default()),
            cycle: Some(Default::default()),
            result_aware: true,
            ..haltgate_decision::Breakers::off()
        },
        ..Guard::default()
    };
    let extended_guard = Guard {
        budget: Some(haltgate_decision::NanoUsd::new(1)),
        max_tokens: Some(2),
        parent: Some(haltgate_decision::GuardId::parse("root").unwrap()),
        ..storm_and_cycle_guard()
    };
    let digests =
        [storm_and_cycle_guard(), extended_guard, Guard::default()].map(|guard| guard.digest().to_string());
    assert_eq!(
        digests,
        [
            "e7dd707d86eb21cb4c7b1b01a19b0d24c010c88dd9e7d9c09a93f1b794973a57",
            "5ec45b04e915c29fd4e8af1a9f14c6e9751228c640befc3a712aa248fa029df3",
            "142aff0b1102a566f6d63b76cd1e2012c72ba019428b89217a49ba683b5b8530"
        ]
    );
}
