//! Tests the activation of a new state machine version, which every cluster member must support.

use std::collections::BTreeMap;

use haltgate_state_machine::command::{ActivateVersion, Principal};
use haltgate_state_machine::row::{Fault, Key, Read as _, Row};
use haltgate_state_machine::version::OLDEST;
use haltgate_state_machine::{Command, Refusal, Reply, VERSION};

use crate::fixture::{MEMBERS, World, init, membership_change, root};

fn activate(version: u32, members: &[u64]) -> Command {
    Command::ActivateVersion(ActivateVersion {
        by: root(),
        version,
        members: members.to_vec(),
    })
}

#[test]
fn cluster_starts_with_the_version_of_its_first_batch() {
    assert_eq!(World::initialized().version(), OLDEST);
    let mut world = World::default();
    world.send(VERSION, vec![init()]).unwrap();
    assert_eq!(world.version(), VERSION);
}

#[test]
fn batch_with_another_version_is_not_applied() {
    let mut world = World::initialized();
    let (rows, entries) = (world.rows.clone(), world.entries.clone());
    for version in [OLDEST - 1, OLDEST + 1] {
        let replies = world
            .send(version, vec![membership_change("a"), Command::FireTimers])
            .unwrap();
        assert_eq!(
            replies,
            [Reply::OtherVersion(OLDEST), Reply::OtherVersion(OLDEST)]
        );
    }
    let cluster = |rows: &BTreeMap<Key, Row>| rows.cluster().unwrap();
    assert_eq!(
        cluster(&world.rows),
        cluster(&rows),
        "the cluster row must not change"
    );
    assert_eq!(world.entries, entries);
    assert_eq!(world.rows.len(), rows.len());
}

#[test]
fn invalid_version_activations_are_rejected() {
    let mut world = World::initialized();
    let tenant = Principal {
        organization: Some(haltgate_decision::OrganizationId::parse("acme").unwrap()),
        ..root()
    };
    let by_tenant = Command::ActivateVersion(ActivateVersion {
        by: tenant,
        version: VERSION,
        members: MEMBERS.to_vec(),
    });
    let is_rejected = |reply: &Reply| matches!(reply, Reply::Refused(Refusal::Precondition(_)));
    // These activate the current version, go back, skip a version and omit a member.
    for command in [
        activate(OLDEST, &MEMBERS),
        activate(OLDEST - 1, &MEMBERS),
        activate(OLDEST + 2, &MEMBERS),
        activate(OLDEST + 1, &MEMBERS[1..]),
    ] {
        let replies = world.send(OLDEST, vec![command]).unwrap();
        assert!(is_rejected(&replies[0]), "{replies:?}");
    }
    let replies = world.send(OLDEST, vec![by_tenant]).unwrap();
    assert!(
        matches!(replies[0], Reply::Refused(Refusal::PermissionDenied(_))),
        "{replies:?}"
    );
    assert_eq!(world.version(), OLDEST);
}

#[test]
#[cfg_attr(not(feature = "next-version"), ignore = "needs the `next-version` feature")]
fn activation_needs_the_exact_members_and_applies_immediately() {
    const NEXT: u32 = OLDEST + 1;
    let mut world = World::initialized();
    // The list must contain exactly the members, in ascending order.
    for wrong_members in [&MEMBERS[..2], &[3, 5, 8, 9], &[8, 5, 3], &[]] {
        let replies = world.send(OLDEST, vec![activate(NEXT, wrong_members)]).unwrap();
        assert!(
            matches!(replies[0], Reply::Refused(Refusal::Precondition(_))),
            "{replies:?}"
        );
    }
    let replies = world
        .send(
            OLDEST,
            vec![
                activate(NEXT, &MEMBERS),
                membership_change("proposed under the old version"),
            ],
        )
        .unwrap();
    assert!(matches!(replies[0], Reply::Done(_)), "{replies:?}");
    assert_eq!(replies[1], Reply::OtherVersion(NEXT));
    let entry = world.entries.last().unwrap();
    assert_eq!(entry.kind, haltgate_audit::Kind::VersionActivated);
    let expected = haltgate_audit::Detail::Activated {
        version: NEXT,
        members: MEMBERS.to_vec(),
    };
    assert_eq!(entry.detail, expected);
    assert!(matches!(
        world.send(NEXT, vec![membership_change("b")]).unwrap()[0],
        Reply::Done(_)
    ));
}

#[test]
fn unsupported_version_is_a_version_fault_not_corruption() {
    let mut world = World::initialized();
    let mut cluster = world.rows.cluster().unwrap().unwrap();
    cluster.version = VERSION + 1;
    world.rows.insert(Key::Cluster, Row::Cluster(cluster));
    let fault = world.send(VERSION, vec![Command::FireTimers]).unwrap_err();
    let needs = VERSION + 1;
    assert!(
        matches!(&fault, Fault::Version { needs: actual, .. } if *actual == needs),
        "{fault:?}"
    );
    let actual = fault.to_string();
    assert!(actual.contains(&format!("version {needs}")), "{actual}");
    assert!(!actual.contains("damaged"), "{actual}");
    // A binary that does not support the next version must stop when it is activated. It must not
    // reject the activation, because newer nodes may apply it and the states would then diverge.
    let fault = World::initialized().send(OLDEST, vec![activate(OLDEST + 1, &MEMBERS)]);
    // `OLDEST` equals `VERSION` unless the `next-version` feature is enabled.
    assert_eq!(fault.is_err(), OLDEST == VERSION, "{fault:?}");
    let mut empty = World::default();
    assert!(empty.send(VERSION + 1, vec![init()]).is_err());
}
