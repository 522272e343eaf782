//! Tests of the limits on the revocation list, which all tenants share.

use decision::{OrganizationId, Timestamp};
use machine::command::{Principal, SetRevocation};
use machine::row::{Key, REVOKED_PER_ORGANIZATION_MAX, Revoked, Row};
use machine::{Command, Guard, Reply};

use crate::fixture::{World, request};

/// Revokes an agent as its organization's admin, and returns whether that succeeded.
fn revoke(world: &mut World, organization: &str, agent: &str, two_person: bool) -> bool {
    let reply = world.apply(Command::SetRevocation(SetRevocation {
        by: Principal {
            organization: Some(OrganizationId::parse(organization).unwrap()),
            ..Principal::cluster_wide(format!("org/{organization}/admin/ann"))
        },
        revocation_key: format!("org/{organization}/agent/{agent}"),
        revoke: true,
        reason: "test".to_owned(),
        request: request(agent),
        caller_keys: Vec::new(),
        two_person,
        quorum_checked_at: None,
    }));
    matches!(reply, Reply::Done(_))
}

/// Stores `count` revocations for an organization, of the agents `bot-0` and so on.
fn fill(world: &mut World, organization: &str, count: usize) {
    for number in 0..count {
        let revoked = Revoked {
            by: format!("org/{organization}/admin/ann"),
            at: Timestamp::ZERO,
            reason: String::new(),
            two_person: false,
            reinstate_requested: None,
        };
        let key = Key::Revoked(format!("org/{organization}/agent/bot-{number}"));
        world.rows.insert(key, Row::Revoked(revoked));
    }
    let Some(Row::Cluster(cluster)) = world.rows.get_mut(&Key::Cluster) else {
        panic!("the cluster row is missing")
    };
    *cluster.revoked.get_or_insert(0) += u32::try_from(count).unwrap();
}

#[test]
fn existing_revocation_can_be_strengthened_when_the_list_is_full() {
    let mut world = World::with_guard(Guard::default());
    fill(&mut world, "globex", REVOKED_PER_ORGANIZATION_MAX);
    assert!(!revoke(&mut world, "globex", "new", false));
    assert!(revoke(&mut world, "globex", "bot-0", true));
}

#[test]
fn tenants_with_many_revocations_leave_room_for_others() {
    let mut world = World::with_guard(Guard::default());
    for number in 0..18 {
        fill(
            &mut world,
            &format!("tenant-{number}"),
            REVOKED_PER_ORGANIZATION_MAX,
        );
    }
    fill(&mut world, "globex", 100);
    assert!(!revoke(&mut world, "globex", "new", false));
    assert!(revoke(&mut world, "acme", "new", false));
}
