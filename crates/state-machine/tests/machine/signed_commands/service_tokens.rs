//! Tests of the rules that the state machine enforces for service tokens, whatever a node proposes.

use haltgate_audit::Kind;
use haltgate_decision::{AgentId, CredentialId, Digest, DurationNs, Timestamp};
use haltgate_state_machine::Command;
use haltgate_state_machine::command::{IssueToken, Principal, RevokeToken};
use haltgate_state_machine::row::TokenAccess;

use super::{Authority, ROOT, SECOND, World, grant, principal, request, verify_export};
use crate::restore_helpers;

/// Returns a command that issues an operator token whose name and ID are `name`.
fn issue_command(by: Principal, name: &str, access: TokenAccess) -> Command {
    Command::IssueToken(IssueToken {
        by,
        id: CredentialId::parse(name).unwrap(),
        secret: Digest::sha256(&[]),
        name: AgentId::parse(name).unwrap(),
        role: "operator".to_owned(),
        organization: None,
        access,
        valid_for: DurationNs::from_secs(3_600),
        request: request(name, ""),
    })
}

fn issue(world: &mut World, authority: &Authority, name: &str, access: TokenAccess) -> Principal {
    let command = world.signed(authority, issue_command(principal(ROOT), name, access));
    assert_eq!(world.rejection(command), None);
    find(world, name).unwrap()
}

/// Returns the caller that a token authenticates, if the token exists.
fn find(world: &World, name: &str) -> Option<Principal> {
    let id = CredentialId::parse(name).unwrap();
    let token = haltgate_state_machine::query::credential(&world.rows, &id).unwrap()?;
    Some(Principal {
        credential: Some(id),
        ..token.holder
    })
}

#[test]
fn token_needs_its_own_exemption_and_stays_within_its_limits() {
    let authority = Authority::new();
    let mut trust_store = authority.trust_store();
    let exempt = ["*", "root", "root:billing", "root:pager"];
    trust_store.signing_exempt = exempt.map(|name| format!("cluster/operator/{name}")).into();
    let mut world = World::initialized(&authority, Some(trust_store));
    world.assert_rejected(
        issue_command(principal(ROOT), "x", TokenAccess::Standard),
        "not signed",
    );
    let billing = issue(&mut world, &authority, "billing", TokenAccess::Standard);
    let other = issue(&mut world, &authority, "other", TokenAccess::Standard);
    let pager = issue(&mut world, &authority, "pager", TokenAccess::HaltsOnly);

    assert_eq!(world.rejection(grant(billing.clone(), "a")), None);
    let entry = world.chain.last().unwrap();
    assert_eq!(entry.operator_id, "cluster/operator/root:billing");
    assert_eq!(entry.credential_id, "billing");
    world.assert_rejected(grant(other, "b"), "not signed");
    for command in [
        grant(pager, "c"),
        grant(principal(&billing.name), "d"),
        issue_command(billing.clone(), "child", TokenAccess::Standard),
    ] {
        world.assert_rejected(command, "limits of the service token");
    }
    world.now += 3_600 * SECOND;
    world.assert_rejected(grant(billing, "e"), "has expired");
    world.send(Command::FireTimers);
    assert_eq!(
        haltgate_state_machine::invariants::violations(&world.rows),
        [""; 0]
    );
    assert_eq!(verify_export(&world.chain).unwrap().1, 1);
}

#[test]
fn restore_revokes_every_token() {
    let authority = Authority::new();
    let mut world = World::initialized(&authority, None);
    issue(&mut world, &authority, "billing", TokenAccess::Standard);
    issue(&mut world, &authority, "pager", TokenAccess::HaltsOnly);
    let leaked = issue(&mut world, &authority, "leaked", TokenAccess::HaltsOnly);
    let backup = world.rows.clone();
    world.send(Command::RevokeToken(RevokeToken {
        by: principal(ROOT),
        id: leaked.credential.unwrap(),
        reason: "test".to_owned(),
        request: request("revoke", ""),
    }));
    world.rows = backup;
    let chain = restore_helpers::restore(&mut world.rows, Timestamp::from_nanos(world.now), 200).unwrap();
    assert_eq!(
        ["billing", "pager", "leaked"].map(|name| find(&world, name).is_some()),
        [false; 3]
    );
    let revocations = chain.iter().filter(|entry| entry.kind == Kind::TokenRevoked);
    assert_eq!(revocations.count(), 3);
    assert_eq!(
        haltgate_state_machine::invariants::violations(&world.rows),
        [""; 0]
    );
}
