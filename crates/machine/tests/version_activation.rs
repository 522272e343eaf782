//! Tests the activation of a new state machine version, which requires that every cluster member
//! supports it.
//!
//! This file also tests behavior that must be the same in every version: batch metadata (the
//! authenticating node and the state digest), seals, stored replies and guard digests. The Makefile
//! runs it a second time with the `next-version` feature.
//!
//! A batch is the list of commands in one Raft log entry, and it names the version under which it
//! was proposed. This binary supports the versions from `OLDEST` to `VERSION`. A seal contains the
//! signatures for a range of audit entries. A guard is a set of limits and policy rules, and a halt
//! is an engaged kill switch.

#![expect(
    clippy::unwrap_used,
    reason = "a panic fails the test and reports its location"
)]

#[path = "script_runner/restore.rs"]
mod restore;
use std::collections::BTreeMap;

use audit::{Entry, Signer, seal};
use decision::Timestamp;
use machine::command::{ActivateVersion, Engage, Init, Principal, RecordMembership, RegisterKey, Request};
use machine::row::{Fault, HaltMode, Key, Read as _, Row, StoredReply};
use machine::version::OLDEST;
use machine::{
    ApplyInput, Batch, Change, Command, Guard, Overlay, Position, Refusal, Reply, Scope, VERSION, apply,
};

/// The Raft IDs of the cluster's members.
const MEMBERS: [u64; 3] = [3, 5, 8];

/// An in-memory state machine and its audit log.
#[derive(Default)]
struct World {
    rows: BTreeMap<Key, Row>,
    entries: Vec<Entry>,
    index: u64,
}

impl World {
    /// Returns a cluster that was initialized with the oldest supported version.
    fn initialized() -> Self {
        let mut world = Self::default();
        world.send(OLDEST, vec![init()]).unwrap();
        world
    }

    fn send(&mut self, version: u32, commands: Vec<Command>) -> Result<Vec<Reply>, Fault> {
        self.send_with_nodes(version, commands, Vec::new())
    }

    /// Applies one batch and returns its replies. `authenticated_by_node` names the node that
    /// authenticated each command, in the same order as `commands`.
    fn send_with_nodes(
        &mut self,
        version: u32,
        commands: Vec<Command>,
        authenticated_by_node: Vec<Option<String>>,
    ) -> Result<Vec<Reply>, Fault> {
        self.index += 1;
        let context = ApplyInput {
            at: Position {
                term: 1,
                index: self.index,
            },
            members: &MEMBERS,
            entries: &self.entries.as_slice(),
        };
        let batch = Batch {
            proposed: Timestamp::from_nanos(self.index),
            seed: u128::from(self.index).to_be_bytes(),
            version,
            commands,
            authenticated_by_node,
            clock: None,
        };
        let mut overlay = Overlay::over(&self.rows);
        let applied = apply(&mut overlay, context, &batch)?;
        for change in overlay.into_changes() {
            match change {
                Change::Put(key, row, _) => drop(self.rows.insert(key, row)),
                Change::Delete(key) => drop(self.rows.remove(&key)),
            }
        }
        self.entries.extend(applied.entries);
        Ok(applied.replies)
    }

    fn version(&self) -> u32 {
        self.rows.cluster().unwrap().unwrap().version
    }
}

fn root() -> Principal {
    Principal {
        name: "cluster/admin/root".into(),
        organization: None,
        agents: Vec::new(),
        credential: None,
        signature: None,
    }
}

fn init() -> Command {
    Command::Init(Init {
        chain_id: "chain".into(),
        by: root(),
        default_guard: Guard::default(),
        allow_unbudgeted_organizations: false,
        authorities: None,
    })
}

fn activate(version: u32, members: &[u64]) -> Command {
    Command::ActivateVersion(ActivateVersion {
        by: root(),
        version,
        members: members.to_vec(),
    })
}

/// Returns a simple command that creates one audit entry. The tests use it as an arbitrary command.
fn membership_change(change: &str) -> Command {
    Command::RecordMembership(RecordMembership {
        by: root(),
        change: change.into(),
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
    assert_eq!(cluster(&world.rows), cluster(&rows), "log time must not advance");
    assert_eq!(world.entries, entries);
    assert_eq!(world.rows.len(), rows.len());
}

#[test]
fn invalid_version_activations_are_rejected() {
    let mut world = World::initialized();
    let tenant = Principal {
        organization: Some(decision::OrganizationId::parse("acme").unwrap()),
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
    assert_eq!(entry.kind, audit::Kind::VersionActivated);
    let expected = audit::Detail::Activated {
        version: NEXT,
        members: MEMBERS.to_vec(),
    };
    assert_eq!(audit::Detail::from_entry(entry), Ok(expected));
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
    assert_eq!(fault.is_err(), OLDEST == VERSION, "{fault:?}");
    let mut empty = World::default();
    assert!(empty.send(VERSION + 1, vec![init()]).is_err());
}

#[test]
fn audit_entries_record_the_authenticating_node() {
    let mut world = World::initialized();
    let nodes = vec![Some("n2".to_owned()), None];
    let commands = vec![
        membership_change("a"),
        membership_change("b"),
        membership_change("c"),
    ];
    world.send_with_nodes(OLDEST, commands, nodes).unwrap();
    let names: Vec<_> = world
        .entries
        .iter()
        .map(|entry| entry.authenticated_by_node.as_str())
        .collect();
    // The first entry belongs to the command that initialized the cluster.
    assert_eq!(names, ["", "n2", "", ""]);
}

#[test]
fn seal_with_an_invalid_signature_is_rejected() {
    let mut world = World::initialized();
    let signer = Signer::from_seed(&[7; 32]);
    let key = Command::RegisterKey(RegisterKey {
        node: "n1".into(),
        public: signer.public(),
    });
    world.send(OLDEST, vec![key, membership_change("a")]).unwrap();
    let good = seal(&signer, &world.entries).unwrap();
    let mut entry_broken = good.clone();
    entry_broken.signatures[1][0] ^= 1;
    let mut chain_broken = good.clone();
    chain_broken.chain_signature = [0; 64];
    for broken in [entry_broken, chain_broken] {
        let replies = world.send(OLDEST, vec![Command::Seal(broken)]).unwrap();
        assert!(
            matches!(replies[0], Reply::Refused(Refusal::Invalid(_))),
            "{replies:?}"
        );
    }
    // The unmodified seal is accepted.
    let replies = world.send(OLDEST, vec![Command::Seal(good)]).unwrap();
    assert!(matches!(replies[0], Reply::Done(_)), "{replies:?}");
}

#[test]
fn state_digest_is_independent_of_batch_grouping() {
    // Returns the state digest before and after applying two batches.
    let digests = |in_one_overlay: bool| {
        let mut world = World::initialized();
        let digest = |world: &World| world.rows.chain().unwrap().unwrap().state;
        let before = digest(&world);
        if in_one_overlay {
            // Apply two batches to one overlay, as the store does for a group of log entries.
            let mut overlay = Overlay::over(&world.rows);
            for (index, change) in [(2, "a"), (3, "b")] {
                let batch = Batch {
                    proposed: Timestamp::from_nanos(index),
                    seed: [0; 16],
                    version: OLDEST,
                    commands: vec![membership_change(change), register_key(index)],
                    authenticated_by_node: Vec::new(),
                    clock: None,
                };
                apply(&mut overlay, Position { term: 1, index }, &batch).unwrap();
            }
            return (before, overlay.chain().unwrap().unwrap().state);
        }
        for (index, change) in [(2, "a"), (3, "b")] {
            world
                .send(OLDEST, vec![membership_change(change), register_key(index)])
                .unwrap();
        }
        (before, digest(&world))
    };
    let (before, after) = digests(false);
    assert_ne!(before, after);
    assert_eq!(digests(true), (before, after));
}

fn register_key(seed: u64) -> Command {
    let seed = u8::try_from(seed).unwrap();
    Command::RegisterKey(RegisterKey {
        node: format!("n{seed}"),
        public: Signer::from_seed(&[seed; 32]).public(),
    })
}

#[test]
fn engage_reply_includes_the_halt_but_the_stored_reply_does_not() {
    let engage = |id: &str| {
        Command::Engage(Engage {
            by: root(),
            scope: Scope::Global,
            reason: "drill".into(),
            incident_id: String::new(),
            request: Request {
                id: decision::RequestId::parse(id).unwrap(),
                payload: decision::Digest::sha256(b""),
            },
            mode: HaltMode::Halt,
            ttl: None,
            two_person: false,
        })
    };
    let mut world = World::initialized();
    // Each case is a request ID, whether the halt was already engaged before that request, and the
    // length of the halt's history in the reply. The last two requests are retries.
    for (id, already_engaged, history_length) in [
        ("a", false, 1),
        ("b", true, 2),
        ("c", true, 3),
        ("b", true, 3),
        ("a", false, 3),
    ] {
        let replies = world.send(OLDEST, vec![engage(id)]).unwrap();
        let Reply::Halt(reply) = &replies[0] else {
            panic!("{replies:?}");
        };
        let halt = reply.halt.as_ref().unwrap();
        let was_engaged = halt.was_engaged_before(reply.position.halt_epoch);
        assert_eq!(
            (was_engaged, halt.history.len()),
            (already_engaged, history_length),
            "{id}"
        );
    }
    // The replies that are stored for retries of `a`, `b` and `c` must omit the halt.
    let is_stored_without_halt = |row: &Row| match row {
        Row::IdempotencyRecord(recorded) => matches!(&recorded.reply, StoredReply::Reply(reply)
            if matches!(&**reply, Reply::Halt(reply) if reply.halt.is_none())),
        _ => false,
    };
    assert_eq!(
        world
            .rows
            .values()
            .filter(|row| is_stored_without_halt(row))
            .count(),
        3
    );
}

/// Guard digests are stored in audit entries and tickets, so they must never change.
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

/// After a restore, the new audit log must contain the body of every guard that a verdict can cite.
#[test]
fn restore_records_each_guard_once_even_if_it_is_replaced_meanwhile() {
    // Each value of `calls` gives the guard a different digest.
    let put = |scope: &str, calls: u32| {
        Command::PutGuard(machine::command::PutGuard {
            by: root(),
            scope: scope.parse().unwrap(),
            guard: Guard {
                max_total_calls: Some(calls),
                ..Guard::default()
            },
            request: Request {
                id: decision::RequestId::parse(&calls.to_string()).unwrap(),
                payload: decision::Digest::sha256(b""),
            },
            justification: String::new(),
        })
    };
    let mut world = World::default();
    world.send(VERSION, vec![init(), put("ceiling", 1)]).unwrap();
    // The restored cluster records its guards in batches. These 127 guards and the default guard
    // fill two batches, so the ceiling guard is recorded in a third.
    world
        .send(
            VERSION,
            (100..227).map(|n| put(&format!("org/o{n}"), n)).collect(),
        )
        .unwrap();
    let digests_before_restore = Vec::from_iter(world.entries.drain(..).map(|entry| entry.policy_digest));
    assert_eq!(digests_before_restore.len(), 129);
    world.entries = restore::restore(&mut world.rows, Timestamp::from_nanos(world.index), 1).unwrap();
    // Replace two guards before the timers have finished recording them.
    world
        .send(VERSION, vec![put("org/o100", 2), put("org/o226", 3)])
        .unwrap();
    for _ in 0..3 {
        world.send(VERSION, vec![Command::FireTimers]).unwrap();
    }
    let bodies = Vec::from_iter(
        world
            .entries
            .iter()
            .filter(|entry| entry.kind != audit::Kind::Genesis)
            .filter_map(Entry::guard_body)
            .map(decision::Digest::sha256),
    );
    let mut replayer = audit::verdict_replay::Replayer::default();
    world
        .entries
        .iter()
        .for_each(|entry| replayer.push(entry).unwrap());
    replayer.finish().unwrap();
    for digest in digests_before_restore {
        assert_eq!(bodies.iter().filter(|body| digest == body.as_bytes()).count(), 1);
    }
    // No guard is still waiting to be recorded.
    assert_eq!(world.rows.cluster().unwrap().unwrap().unrecorded_from, None);
}
