//! Tests of the rules that the state machine enforces for service tokens, whatever a node proposes.

use haltgate_audit::Kind;
use haltgate_decision::{AgentId, CredentialId, Digest, DurationNs, Timestamp};
use haltgate_state_machine::command::{
    BudgetAction, BudgetSettings, ChangeBudget, IssueToken, Principal, RevokeToken,
};
use haltgate_state_machine::row::TokenAccess;
use haltgate_state_machine::{Command, Guard, Reply};

use crate::restore_helpers;
use crate::sample_values::request;
use crate::sign_in::fixture::{HOUR, ROOT, World, caller};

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

/// Returns a command that sets a budget. `id` is the request ID.
fn grant(by: Principal, id: &str) -> Command {
    Command::ChangeBudget(ChangeBudget {
        by,
        target: "org/acme/budget/total".parse().unwrap(),
        action: BudgetAction::Set(Box::new(BudgetSettings {
            amount: Some("5".to_owned()),
            ..Default::default()
        })),
        request: request(id, ""),
        justification: "more".into(),
    })
}

#[track_caller]
fn assert_refused(reply: &Reply, expected: &str) {
    assert!(
        matches!(reply, Reply::Refused(refusal) if refusal.to_string().contains(expected)),
        "{reply:?}"
    );
}

fn issue(world: &mut World, name: &str, access: TokenAccess) -> Principal {
    world.apply(issue_command(caller(ROOT), name, access));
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
fn token_stays_within_its_limits() {
    let mut world = World::with_guard(Guard::unlimited());
    let billing = issue(&mut world, "billing", TokenAccess::Standard);
    let pager = issue(&mut world, "pager", TokenAccess::HaltsOnly);

    let reply = world.apply(grant(billing.clone(), "a"));
    assert!(!matches!(reply, Reply::Refused(_)), "{reply:?}");
    let entry = world.entries.last().unwrap();
    assert_eq!(entry.operator_id, "cluster/operator/root:billing");
    assert_eq!(entry.credential_id, "billing");
    for command in [
        grant(pager, "c"),
        grant(caller(&billing.name), "d"),
        issue_command(billing.clone(), "child", TokenAccess::Standard),
    ] {
        assert_refused(&world.apply(command), "limits of the service token");
    }
    world.now += HOUR;
    assert_refused(&world.apply(grant(billing, "e")), "has expired");
    world.apply(Command::FireTimers);
    assert_eq!(
        haltgate_state_machine::invariants::violations(&world.rows),
        [""; 0]
    );
}

#[test]
fn restore_revokes_every_token() {
    let mut world = World::with_guard(Guard::unlimited());
    issue(&mut world, "billing", TokenAccess::Standard);
    issue(&mut world, "pager", TokenAccess::HaltsOnly);
    let leaked = issue(&mut world, "leaked", TokenAccess::HaltsOnly);
    let backup = world.rows.clone();
    world.apply(Command::RevokeToken(RevokeToken {
        by: caller(ROOT),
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
