//! Tests of the limits on the revocation list, which all tenants share.

use std::cell::Cell;
use std::collections::BTreeMap;

use haltgate_decision::{CredentialId, Digest, OrganizationId, Timestamp};
use haltgate_state_machine::command::{OpenConsole, Principal, SetRevocation};
use haltgate_state_machine::row::{Fault, Key, REVOKED_PER_ORGANIZATION_MAX, Revoked, Row, Rows};
use haltgate_state_machine::{ApplyInput, Command, Guard, Overlay, Position, Reply, apply};

use super::fixture::{World, request};
use crate::log_batches::batch;

/// Revokes an agent as its organization's admin, and returns whether that succeeded.
fn revoke(world: &mut World, organization: &str, agent: &str, two_person: bool) -> bool {
    matches!(
        world.apply(revocation(organization, agent, two_person)),
        Reply::Done(_)
    )
}

fn revocation(organization: &str, agent: &str, two_person: bool) -> Command {
    Command::SetRevocation(SetRevocation {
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
    })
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

/// Counts the rows that scans return.
struct CountedRows<'a>(&'a BTreeMap<Key, Row>, Cell<usize>);

impl Rows for CountedRows<'_> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        self.0.read(key)
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        let rows = self.0.scan(from, until, limit)?;
        self.1.set(self.1.get() + rows.len());
        Ok(rows)
    }
}

#[test]
fn revocation_does_not_read_the_pending_actions_of_other_users() {
    let scanned_rows = |users: u32| {
        let mut world = World::with_guard(Guard::default());
        for number in 0..users {
            let reply = world.apply(Command::OpenConsole(OpenConsole {
                by: Principal::cluster_wide(format!("cluster/operator/user-{number}")),
                id: CredentialId::parse(&format!("{number:032}")).unwrap(),
                secret: Digest::sha256(&[]),
                until: None,
            }));
            assert!(matches!(reply, Reply::Issued(_)), "{reply:?}");
        }
        let entries: &[haltgate_audit::Entry] = &[];
        let input = ApplyInput {
            at: Position {
                term: 1,
                index: 1_000,
            },
            members: &[],
            entries: &entries,
        };
        let rows = CountedRows(&world.rows, Cell::new(0));
        let revoke = batch(999, 1, vec![revocation("acme", "bot-2", false)]);
        let replies = apply(&mut Overlay::over(&rows), input, &revoke).unwrap().replies;
        assert!(matches!(replies[..], [Reply::Done(_)]), "{replies:?}");
        rows.1.get()
    };
    assert_eq!(scanned_rows(50), scanned_rows(0));
}
