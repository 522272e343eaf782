//! Tests that issuers and logins do not weaken required signatures.

use haltgate_audit::{Detail, Kind};
use haltgate_state_machine::Command;
use haltgate_state_machine::signed_command::SignedCommandError;

use super::{Authority, ROOT, World, grant, verify_export};
use crate::sign_in::fixture::{
    SECOND_ADMIN, acting_as, delete, holder, issue_key, issuer, open_console, set, sign_in,
};

#[test]
fn issuer_needs_signatures_and_a_login_cannot_sign() {
    let authority = Authority::new();
    let mut world = World::initialized(&authority, Some(authority.trust_store()));
    for admin in [ROOT, SECOND_ADMIN] {
        let command = set(admin, &issuer(&["cluster/admin"]));
        world.assert_rejected(command.clone(), "not signed");
        let signed = world.signed(&authority, command);
        let Command::SetIssuer(mut altered) = signed.clone() else {
            unreachable!()
        };
        altered.issuer.as_mut().unwrap().keys_url = Some("https://other.example".into());
        world.assert_rejected(Command::SetIssuer(altered), "permission denied");
        assert_eq!(world.rejection(signed), None);
    }
    let reply = world.send(Command::SignIn(sign_in(
        &world.rows,
        "1",
        "ada",
        &["cluster/admin"],
    )));
    let login = holder(&world.rows, reply);
    let command = grant(acting_as(&login, "cluster/admin/ada"), "a");
    world.assert_rejected(world.signed(&authority, command.clone()), "not signed");
    world.assert_rejected(command, "not signed");
    let reply = world.send(open_console(&login));
    for command in [
        open_console(&holder(&world.rows, reply)),
        issue_key(&login),
        delete(),
    ] {
        assert_eq!(world.rejection(command), None);
    }
    verify_export(&world.chain).unwrap();
    let entry = world
        .chain
        .iter_mut()
        .find(|entry| entry.kind == Kind::IssuerSet)
        .unwrap();
    let Detail::Issuer { settings, .. } = &mut entry.detail else {
        unreachable!()
    };
    settings.clear();
    assert_eq!(verify_export(&world.chain), Err(SignedCommandError::Mismatch));
}
