//! Tests that a compromised node cannot forge or alter signed admin commands, either when they are
//! applied or in an audit export (docs/internals/specification.md, section 23).
//!
//! A user signs an admin command with the key of a certificate. The state machine verifies the
//! signature and records it in the audit log, so that an auditor can verify it again in an export.
//! The cluster's trust store (`authorities`) lists the CAs that may issue these certificates.
//!
//! In these tests, the cluster ID is `chain`.

mod issuers;
mod service_tokens;
mod test_ca;

use std::collections::{BTreeMap, BTreeSet};

use haltgate_audit::signed_command::{
    CommandKind, Signature, TrustStore, browser_key, parse_user, revocation_keys,
};
use haltgate_audit::{Detail, Entry, Kind};
use haltgate_decision::{CredentialId, Digest, OrganizationId, Timestamp};
use haltgate_state_machine::command::{
    BudgetAction, ChangeBudget, EndConsole, OpenConsole, Principal, SetAuthorities, SetRevocation,
};
use haltgate_state_machine::signed_command::{self, SignedCommandError, SignedCommandVerifier};
use haltgate_state_machine::{Command, Reply};
use proptest::collection::vec;
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::TestRunner;
use test_ca::{Authority, User, statement};

use crate::generator::{Generator, Rows};
use crate::sample_values::request;
use crate::{log_batches, step};

const ROOT: &str = "cluster/admin/root";
const SECOND: u64 = 1_000_000_000;

/// An in-memory state machine and its audit log.
#[derive(Clone, Default)]
struct World {
    rows: Rows,
    /// The audit log, oldest entry first.
    chain: Vec<Entry>,
    log_index: usize,
    /// The log time of the next batch, in nanoseconds.
    now: u64,
    /// The leader's wall clock time, if it differs from log time.
    clock: Option<u64>,
}

impl World {
    /// Returns an initialized cluster with the trust store `authorities`. The setup commands are
    /// signed with certificates from `authority`.
    fn initialized(authority: &Authority, authorities: Option<TrustStore>) -> Self {
        let mut world = Self {
            now: 3_600 * SECOND,
            ..Self::default()
        };
        for mut command in Generator::initial_commands(0) {
            if let Command::Init(init) = &mut command {
                init.authorities.clone_from(&authorities);
            }
            assert_eq!(world.rejection(world.signed(authority, command)), None);
        }
        world
    }

    /// Signs the command as the principal that it names, if this kind of command is signed.
    fn signed(&self, authority: &Authority, command: Command) -> Command {
        match signed_command::from_command(&command) {
            Some(_) => self.signed_by(&authority.issue(&command.by().unwrap().name), command),
            None => command,
        }
    }

    /// Signs the command with the given user's key.
    fn signed_by(&self, signer: &User, command: Command) -> Command {
        signer.sign(command, "chain", self.now)
    }

    /// Applies one command, appends its audit entries to `chain` and returns its reply.
    fn send(&mut self, command: Command) -> Reply {
        let mut batch = log_batches::batch(self.log_index, self.now, vec![command]);
        batch.clock = self.clock.map(Timestamp::from_nanos);
        let mut applied = log_batches::run(&mut self.rows, &self.chain, self.log_index, &batch);
        self.log_index += 1;
        self.chain.append(&mut applied.entries);
        applied.replies.remove(0)
    }

    /// Sends a command and returns the error message if it is rejected.
    fn rejection(&mut self, command: Command) -> Option<String> {
        match self.send(command) {
            Reply::Refused(message) => Some(message.to_string()),
            _ => None,
        }
    }

    #[track_caller]
    fn assert_rejected(&mut self, command: Command, expected_text: &str) {
        let message = self.rejection(command).unwrap_or_default();
        assert!(
            message.contains(expected_text),
            "expected a rejection containing {expected_text:?}, got {message:?}"
        );
    }
}

/// Verifies the commands in an audit export. Returns the numbers of signed and unsigned commands.
fn verify_export(chain: &[Entry]) -> Result<(u64, u64), SignedCommandError> {
    let mut verifier = SignedCommandVerifier::default();
    chain.iter().try_for_each(|entry| verifier.push(entry))?;
    Ok((verifier.signed, verifier.unsigned))
}

/// Returns the principal for an identity such as `org/acme/admin/ann` or `cluster/admin/root`.
fn principal(name: &str) -> Principal {
    let organization =
        parse_user(name).and_then(|(organization, _)| OrganizationId::parse(organization?).ok());
    Principal {
        organization,
        ..Principal::cluster_wide(name)
    }
}

/// Returns a command that increases the budget of the organization `acme`. `id` is the request ID.
fn grant(by: Principal, id: &str) -> Command {
    Command::ChangeBudget(ChangeBudget {
        by,
        target: "org/acme/budget/total".parse().unwrap(),
        action: BudgetAction::Add(Default::default(), "5".to_owned()),
        request: request(id, ""),
        justification: "more".into(),
    })
}

fn set_authorities(authorities: TrustStore, id: &str) -> Command {
    Command::SetAuthorities(SetAuthorities {
        by: principal(ROOT),
        authorities,
        justification: "new ones".into(),
        request: request(id, ""),
    })
}

/// A kind of command and, for a budget, the first word of the change.
type Variant = (CommandKind, String);

fn variant(command: &Command) -> Option<Variant> {
    let change = match command {
        Command::ChangeBudget(change) => change.action.to_string(),
        _ => String::new(),
    };
    Some((
        signed_command::from_command(command)?.kind,
        change.split(' ').next()?.to_owned(),
    ))
}

/// Applies random, correctly signed commands. Returns the final state and, for each kind of
/// command, the first successful one with the state before it.
fn apply_random_signed_commands(authority: &Authority) -> (World, BTreeMap<Variant, (World, Command)>) {
    let (mut runner, steps) = (TestRunner::deterministic(), vec(step::step(), 1..9));
    let (mut world, mut generator, mut first_by_kind) = (
        World::initialized(authority, Some(authority.trust_store())),
        Generator::default(),
        BTreeMap::new(),
    );
    generator.deletes = true;
    while world.log_index < 20_000 {
        let steps = steps.new_tree(&mut runner).unwrap().current();
        for mut command in generator.commands(&world.rows, &world.chain, &mut world.now, &steps) {
            if let Command::Decide(decide) = &mut command {
                decide.by.name = decide.by.name.replace("/admin/", "/approver/");
            }
            // If no command of this kind has succeeded yet, save the state before the command.
            let before = variant(&command)
                .filter(|kind| !first_by_kind.contains_key(kind))
                .map(|kind| (kind, world.clone()));
            let signed = world.signed(authority, command.clone());
            let (entry_count, reply) = (world.chain.len(), world.send(signed.clone()));
            assert!(!format!("{reply:?}").contains("signature is"), "{reply:?}");
            // The command succeeded if it created an audit entry with a signature.
            if let Some((kind, before)) = before.filter(|_| {
                world.chain[entry_count..]
                    .iter()
                    .any(|item| item.signed_command.is_some())
            }) {
                first_by_kind.insert(kind, (before, signed));
            }
            generator.learn(&world.rows, &command, &reply);
        }
    }
    (world, first_by_kind)
}

#[test]
fn signed_commands_are_applied_and_cannot_be_altered() {
    let (world, first_by_kind) = apply_random_signed_commands(&Authority::new());
    let (signed, unsigned) = verify_export(&world.chain).unwrap();
    assert!(signed > 500 && unsigned == 0, "{signed}, {unsigned}");
    assert!(first_by_kind.contains_key(&(CommandKind::ChangeBudget, "delete".to_owned())));
    assert!(world.chain.iter().any(|entry| entry.kind == Kind::GuardDeleted));
    assert_eq!(
        haltgate_state_machine::invariants::violations(&world.rows),
        [""; 0]
    );
    assert!(first_by_kind.len() >= 14, "{:?}", first_by_kind.keys());
    for ((verb, _), (mut before, original)) in first_by_kind {
        // Discard the audit log, so that it contains only the entries of the command under test.
        // None of these commands reads earlier entries.
        before.chain.clear();
        // Returns the audit entries that a command creates, except for records of denied access.
        let entries_created_by = |command: Command| {
            let mut world = before.clone();
            world.send(command);
            world.chain.retain(|entry| entry.kind != Kind::AccessDenied);
            world.chain
        };
        let (intended, mut unsigned) = (entries_created_by(original.clone()), original.clone());
        let signature = unsigned.by_mut().unwrap().signature.take();
        assert_eq!(entries_created_by(unsigned.clone()), [], "{verb}");
        // Flip each bit of the encoded command in turn, and attach the original signature. The
        // changed command must have either no effect or exactly the effect of the original.
        let bytes = haltgate_state_machine::row::bytes(&unsigned);
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let changed = minicbor::decode::<Command>(&bytes).ok();
            // Commands that only stop something need no signature.
            let Some(mut changed) = changed.filter(|changed| signed_command::from_command(changed).is_some())
            else {
                continue;
            };
            changed.by_mut().unwrap().signature.clone_from(&signature);
            let actual = entries_created_by(changed.clone());
            assert!(
                actual.is_empty() || actual == intended,
                "{changed:?}\nfor {original:?}"
            );
        }
    }
}

#[test]
fn forged_commands_in_an_export_are_detected() {
    let (world, first_by_kind) = apply_random_signed_commands(&Authority::new());
    let forgeries: [fn(&mut Entry); 8] = [
        // Try to hide an unsigned command behind a detail that does not belong to its kind.
        |entry| (entry.signed_command, entry.detail) = (None, Detail::Empty),
        |entry| (entry.signed_command, entry.detail) = (None, Detail::Pruned { from: 1, to: 2 }),
        |entry| entry.signed_command = None,
        |entry| entry.operator_id.push('x'),
        |entry| entry.request_id.push('x'),
        |entry| entry.chain_id.push('x'),
        // Change the signing time, which the signed text contains in a line `at <nanoseconds>`.
        |entry| {
            entry.signed_command = entry
                .signed_command
                .as_ref()
                .map(|text| text.replacen("\nat ", "\nat 1", 1))
        },
        // Change the target of the command.
        |entry| {
            match &mut entry.detail {
                Detail::HaltLifted { scope: target, .. }
                | Detail::ReleaseRequested { scope: target, .. }
                | Detail::LatchReset { scope: target, .. }
                | Detail::CheckIn { scope: target, .. }
                | Detail::ArgumentsErased { scope: target, .. }
                | Detail::BudgetChanged { budget: target, .. }
                | Detail::GuardVersion { guard: target, .. }
                | Detail::Note { note: target, .. }
                | Detail::ApiKeyIssued { holder: target, .. }
                | Detail::TokenIssued { holder: target, .. }
                | Detail::Identity {
                    revocation_key: target,
                    ..
                }
                | Detail::KeyRetired { key_id: target, .. }
                | Detail::Membership { change: target, .. } => target.push('x'),
                Detail::Activated { version, .. } => *version += 1,
                _ => {}
            }
            entry.session_id.push('x');
        },
    ];
    for ((verb, _), (before, _)) in first_by_kind {
        let mut verifier = SignedCommandVerifier::default();
        before
            .chain
            .iter()
            .for_each(|entry| verifier.push(entry).unwrap());
        let original = world.chain[before.chain.len()..]
            .iter()
            .find(|item| item.signed_command.is_some())
            .unwrap();
        for (number, forge) in forgeries.iter().enumerate() {
            let mut forged = original.clone();
            forge(&mut forged);
            assert!(
                verifier.clone().push(&forged).is_err(),
                "{verb}, {number}: {forged:?}"
            );
        }
        assert_eq!(verifier.push(original), Ok(()));
        // A second copy of the entry is a replay. A membership change is exempt, because it has no
        // request ID and is legitimately recorded again if its reply was lost.
        let expected_error = (verb != CommandKind::ChangeMembers).then_some(SignedCommandError::Replayed);
        assert_eq!(verifier.push(original).err(), expected_error, "{verb}");
    }
}

#[test]
fn signature_is_bound_to_user_role_cluster_and_time() {
    let (authority, untrusted_ca) = (Authority::new(), Authority::new());
    let mut world = World::initialized(&authority, Some(authority.trust_store()));
    let (root, now, make_command) = (authority.issue(ROOT), world.now, |name| {
        grant(principal(name), "g")
    });
    let tenant = "org/globex/admin/cem";
    // Each case is an invalid command and a part of the expected error message.
    let rows = [
        (make_command(ROOT), "is not signed"),
        (
            world.signed_by(&untrusted_ca.issue(ROOT), make_command(ROOT)),
            "not issued by a command-signing CA",
        ),
        (
            world.signed_by(&authority.issue("node/2"), make_command(ROOT)),
            "belongs to a different identity",
        ),
        (
            world.signed_by(&authority.issue(tenant), make_command(ROOT)),
            "belongs to a different identity",
        ),
        (
            world.signed(&authority, make_command("node/2")),
            "role does not permit",
        ),
        (
            world.signed(&authority, make_command("cluster/auditor/aki")),
            "role does not permit",
        ),
        (
            world.signed(&authority, make_command("org/acme/agent/bot-1")),
            "role does not permit",
        ),
        (
            world.signed(&authority, grant(Principal::cluster_wide(tenant), "g")),
            "role does not permit",
        ),
        (
            world.signed(&authority, make_command(tenant)),
            "permission denied for org/acme",
        ),
        (
            root.sign(make_command(ROOT), "staging", now),
            "not valid for this command",
        ),
        (
            root.sign(make_command(ROOT), "chain", now - 301 * SECOND),
            "correct the clock",
        ),
        (
            root.sign(make_command(ROOT), "chain", now + 301 * SECOND),
            "correct the clock",
        ),
    ];
    for (command, expected_text) in rows {
        world.assert_rejected(command, expected_text);
    }
    // A signature is valid for 300 seconds. Sending it twice succeeds, but takes effect only once.
    let (command, before) = (
        root.sign(make_command(ROOT), "chain", now - 300 * SECOND),
        world.chain.len(),
    );
    assert_eq!(
        [world.rejection(command.clone()), world.rejection(command.clone())],
        [None, None]
    );
    assert_eq!(
        world.chain.len(),
        before + 1,
        "a replayed command must have no effect"
    );

    // Revoke the signer's public key. A certificate's revocation keys are `serial/<number>` and
    // `spki/<hash of the public key>`, in that order.
    let key_name = revocation_keys(&root.certificate).remove(1);
    let revoke = Command::SetRevocation(SetRevocation {
        by: principal("cluster/admin/eve"),
        revocation_key: key_name,
        revoke: true,
        reason: "lost".into(),
        request: request("r", ""),
        caller_keys: Vec::new(),
        two_person: false,
        quorum_checked_at: None,
    });
    assert_eq!(world.rejection(revoke), None, "a revocation needs no signature");
    world.assert_rejected(
        world.signed_by(&root, grant(principal(ROOT), "h")),
        "revoked (spki/",
    );

    // Move log time two years ahead, past the certificate's expiry. A signature is accepted again
    // once the leader's wall clock and the signing time are correct.
    let root = authority.issue(ROOT);
    world.now += 730 * 86_400 * SECOND;
    world.assert_rejected(
        world.signed_by(&root, grant(principal(ROOT), "i")),
        "not valid at the time of signing",
    );
    world.clock = Some(now);
    assert_eq!(
        world.rejection(root.sign(grant(principal(ROOT), "i"), "chain", now)),
        None
    );
    assert!(verify_export(&world.chain).is_ok());
}

#[test]
fn ca_change_needs_a_signer_trusted_before_and_after() {
    let (old, new) = (Authority::new(), Authority::new());
    // The cluster starts without a trust store. Even the command that sets one must be signed.
    let mut world = World::initialized(&old, None);
    world.assert_rejected(set_authorities(old.trust_store(), "a"), "not signed");
    assert_eq!(
        world.rejection(world.signed(&old, set_authorities(old.trust_store(), "a"))),
        None
    );
    // Replacing the old CA in one step fails, because neither signer is trusted by both stores.
    for signer in [&old, &new] {
        world.assert_rejected(
            world.signed(signer, set_authorities(new.trust_store(), "b")),
            "not issued by a command-signing CA",
        );
    }
    // Trust both CAs, and exempt some users from signing.
    let mut both = old.trust_store();
    both.certificates.push(new.certificate.clone().into());
    both.signing_exempt = vec!["cluster/admin/r*".into(), "org/acme/approver/*".into()];
    assert_eq!(
        world.rejection(world.signed(&old, set_authorities(both, "b"))),
        None
    );

    assert_eq!(
        world.rejection(grant(principal(ROOT), "c")),
        None,
        "an exempt user needs no signature"
    );
    world.assert_rejected(grant(principal("cluster/admin/eve"), "d"), "not signed");
    world.assert_rejected(
        grant(principal("org/acme/approver/ada"), "d"),
        "role does not permit",
    );
    // Even an exempt user must sign a change of the CAs.
    world.assert_rejected(set_authorities(new.trust_store(), "e"), "not signed");

    // A user of the new CA can now remove the old one.
    assert_eq!(
        world.rejection(world.signed(&new, set_authorities(new.trust_store(), "e"))),
        None
    );
    world.assert_rejected(
        world.signed(&old, grant(principal(ROOT), "f")),
        "not issued by a command-signing CA",
    );
    assert_eq!(verify_export(&world.chain), Ok((3, 5)));
}

/// In the web console, a key that the browser derives from the session's secret signs commands. The
/// cluster accepts that key only if the user's own signature authorized the session.
#[test]
fn browser_key_signs_only_during_a_signed_console_session() {
    let authority = Authority::new();
    let mut world = World::initialized(&authority, Some(authority.trust_store()));
    let id = |secret: &str| CredentialId::parse(&secret.repeat(32)).unwrap();
    let with_credential = |secret: &str| Principal {
        credential: Some(id(secret)),
        ..principal(ROOT)
    };
    let open = |by, secret: &str| {
        Command::OpenConsole(OpenConsole {
            by,
            id: id(secret),
            secret: Digest::sha256(secret.as_bytes()),
            revocation_keys: Vec::new(),
            until: None,
            key: Some(browser_key(secret).public().into()),
        })
    };
    let now = world.now;
    let browser_signed = |secret: &str, mut command: Command| {
        let signature = Signature::from_browser_key(&browser_key(secret), &statement(&command, "chain", now));
        command.by_mut().unwrap().signature = Some(Box::new(signature));
        command
    };
    // The user signs sign-in link `a`, which opens console session `b`. A node creates link `c`
    // without the user's signature, and that link opens session `d`.
    let opened = [
        world.signed(&authority, open(principal(ROOT), "a")),
        browser_signed("a", open(with_credential("a"), "b")),
        open(principal(ROOT), "c"),
        browser_signed("c", open(with_credential("c"), "d")),
    ];
    assert_eq!(
        BTreeSet::from_iter(opened.map(|item| world.rejection(item))),
        [None].into()
    );
    // Reject an unauthorized session, the keys of other credentials, and a missing credential.
    world.assert_rejected(
        browser_signed("d", grant(with_credential("d"), "g")),
        "not signed",
    );
    world.assert_rejected(
        browser_signed("d", grant(with_credential("b"), "g")),
        "not valid for this command",
    );
    world.assert_rejected(
        browser_signed("a", grant(with_credential("b"), "g")),
        "not valid for this command",
    );
    world.assert_rejected(browser_signed("b", grant(principal(ROOT), "g")), "malformed");
    assert_eq!(
        world.rejection(browser_signed("b", grant(with_credential("b"), "g"))),
        None
    );
    // After the user signs out, the browser key is no longer accepted.
    let end = EndConsole {
        by: principal(ROOT),
        user: principal(ROOT),
        only: None,
        reason: "out".into(),
    };
    assert_eq!(world.rejection(Command::EndConsole(end)), None);
    world.assert_rejected(
        browser_signed("b", grant(with_credential("b"), "h")),
        "has expired or was revoked",
    );
    assert_eq!(verify_export(&world.chain), Ok((6, 1)));
}

/// An attacker who has a node's key can send any command that needs no signature, such as a
/// revocation. The two-person rule means that two users are needed to undo a revocation. The
/// attacker must not be able to remove that requirement by revoking the same identity without it.
#[test]
fn unsigned_commands_cannot_break_the_export_or_two_person_rule() {
    let authority = Authority::new();
    let mut world = World::initialized(&authority, Some(authority.trust_store()));
    let open = OpenConsole {
        by: Principal::cluster_wide("org/acme/admin/ann"),
        id: CredentialId::parse("a").unwrap(),
        secret: Digest::sha256(&[]),
        revocation_keys: Vec::new(),
        until: None,
        key: None,
    };
    world.assert_rejected(Command::OpenConsole(open), "role does not permit");

    let set_revocation = |by: Principal, key_name: &str, revoke, two_person, id: &str| {
        Command::SetRevocation(SetRevocation {
            by,
            revocation_key: format!("org/acme/operator/{key_name}"),
            revoke,
            reason: "lost".into(),
            request: request(&format!("{key_name}-{id}"), ""),
            caller_keys: Vec::new(),
            two_person,
            quorum_checked_at: None,
        })
    };
    let (ann, attacker) = (
        || principal("org/acme/admin/ann"),
        || Principal::cluster_wide("org/acme/admin/x"),
    );
    // Each case is an identity and its revocations in order, as (revoker, `two_person`).
    let cases = [
        ("olga", [(ann(), true), (attacker(), false)]),
        ("omar", [(attacker(), false), (ann(), true)]),
    ];
    for (key_name, revocations) in cases {
        for (by, two_person) in revocations {
            assert_eq!(
                world.rejection(set_revocation(by, key_name, true, two_person, "revoke")),
                None
            );
        }
        let restore = world.signed(
            &authority,
            set_revocation(ann(), key_name, false, false, "restore"),
        );
        assert!(
            matches!(world.send(restore), Reply::NeedsSecondApprover(_)),
            "{key_name}"
        );
    }
    assert!(verify_export(&world.chain).is_ok());
}
