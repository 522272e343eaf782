//! Tests that keys survive a round trip, keep their order and keep their encoding on disk.

use haltgate_decision::{
    AgentId, AttributeValue, BudgetName, CredentialId, Keyword, OrganizationId, RequestId, SessionId,
    SessionKey, Timestamp,
};
use haltgate_state_machine::row::usage::{Interval, Label, UsageId, UsageKey};
use haltgate_state_machine::row::{BalanceId, BalanceKey, BudgetId, Key, PendingAction, Requester, Timer};
use haltgate_state_machine::{GuardScope, Owner, Scope, ScopeId};
use proptest::prelude::*;

use super::{decode, encode};

/// Generates short names from a small alphabet, so that common prefixes and equal parts are likely.
fn session() -> impl Strategy<Value = SessionId> {
    "[a.:_-]{1,3}".prop_map(|text| SessionId::parse(&text).unwrap())
}

fn organization() -> impl Strategy<Value = OrganizationId> {
    "[ab_-]{1,3}".prop_map(|text| OrganizationId::parse(&text).unwrap())
}

fn keyword() -> impl Strategy<Value = Keyword> {
    "[ab_-]{1,3}".prop_map(|text| Keyword::parse(&text).unwrap())
}

fn agent() -> impl Strategy<Value = AgentId> {
    "[ab_-]{1,3}".prop_map(|text| AgentId::parse(&text).unwrap())
}

fn request() -> impl Strategy<Value = RequestId> {
    "[!a~]{1,3}".prop_map(|text| RequestId::parse(&text).unwrap())
}

fn session_key() -> impl Strategy<Value = SessionKey> {
    "[!a~]{1,3}".prop_map(|text| SessionKey::parse(&text).unwrap())
}

fn team_or_user() -> impl Strategy<Value = Option<AttributeValue>> {
    "[!a~]{0,2}".prop_map(|text| AttributeValue::parse(&text).ok())
}

fn run() -> impl Strategy<Value = haltgate_state_machine::RunId> {
    (
        organization(),
        agent(),
        session_key(),
        team_or_user(),
        team_or_user(),
    )
        .prop_map(
            |(organization, agent, key, team, user)| haltgate_state_machine::RunId {
                organization,
                agent,
                key,
                owner: haltgate_state_machine::SessionOwner::new(team, user),
            },
        )
}

fn pending_action() -> impl Strategy<Value = PendingAction> {
    prop_oneof![
        (run(), proptest::sample::select(Owner::ALL))
            .prop_map(|(id, owner)| PendingAction::Release(Scope::Run(id), owner)),
        "[\u{0}a/]{0,3}".prop_map(PendingAction::Reinstatement),
        credential().prop_map(PendingAction::ConsoleSession),
        (organization(), "[a-c]{0,2}").prop_map(PendingAction::Answer),
        keyword().prop_map(PendingAction::Issuer),
    ]
}

fn credential() -> impl Strategy<Value = CredentialId> {
    "[aZ9]{1,3}".prop_map(|text| CredentialId::parse(&text).unwrap())
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..3_u64, 254..258_u64, any::<u64>()]
}

/// Identities can be any string, including strings with zero bytes.
fn requester() -> impl Strategy<Value = Requester> {
    prop_oneof![
        session().prop_map(Requester::Session),
        "[\u{0}\u{1}a\u{ff}\u{fffd}]{0,3}".prop_map(Requester::Identity),
    ]
}

fn label() -> impl Strategy<Value = Label> {
    "[\u{0}a(]{0,2}".prop_map(|text| Label::new(&text))
}

fn usage_key() -> impl Strategy<Value = UsageKey> {
    (label(), "[a=]{0,2}", label(), label(), label()).prop_map(|(agent, attribution, guard, model, tool)| {
        UsageKey {
            agent,
            attribution: attribution.into(),
            guard,
            model,
            tool,
        }
    })
}

fn usage_id() -> impl Strategy<Value = UsageId> {
    let time = || number().prop_map(Timestamp::from_nanos);
    (usage_key(), time(), time()).prop_map(|(key, hour, day)| UsageId { key, hour, day })
}

fn usage_period() -> impl Strategy<Value = (Interval, Timestamp)> {
    (
        proptest::sample::select(Interval::ALL),
        number().prop_map(Timestamp::from_nanos),
    )
}

fn budget() -> impl Strategy<Value = BudgetId> {
    let name = "[ab]{1,3}".prop_map(|text| BudgetName::parse(&text).unwrap());
    (
        proptest::option::of(organization()),
        proptest::sample::select(Owner::ALL),
        name,
    )
        .prop_map(|(organization, owner, name)| BudgetId {
            organization,
            owner,
            name,
        })
}

fn balance() -> impl Strategy<Value = BalanceKey> {
    (
        number(),
        number().prop_map(Timestamp::from_nanos),
        label(),
        label(),
    )
        .prop_map(|(budget, start, organization, value)| BalanceKey {
            budget,
            start,
            organization,
            value,
        })
}

fn timer() -> impl Strategy<Value = Timer> {
    prop_oneof![
        (session(), number()).prop_map(|(id, number)| Timer::HoldExpiry(id, number)),
        (session(), number()).prop_map(|(id, number)| Timer::CallDeadline(id, number)),
        session().prop_map(Timer::SessionIdle),
        (session(), number()).prop_map(|(id, number)| Timer::CallRemoval(id, number)),
        session().prop_map(Timer::SessionEnd),
        session().prop_map(Timer::SessionRemoval),
        (requester(), request()).prop_map(|(requester, id)| Timer::RequestExpiry(requester, id)),
        credential().prop_map(Timer::CredentialExpiry),
        (organization(), agent()).prop_map(|(org, agent)| Timer::LabelsExpiry(org, agent)),
        (organization(), "[a-c]{0,2}").prop_map(Timer::AnswerExpiry),
        run().prop_map(Timer::RunExpiry),
        (organization(), usage_id()).prop_map(|(org, id)| Timer::UsageRollup(org, id)),
        (organization(), usage_period())
            .prop_map(|(org, (interval, start))| Timer::UsageExpiry(org, interval, start)),
        organization().prop_map(|org| Timer::GuardOverrideExpiry(ScopeId::Organization(org))),
        Just(Timer::RestoredGuards),
        balance().prop_map(Timer::BalanceRemoval),
        balance().prop_map(Timer::OverrideRemoval),
        balance().prop_map(Timer::OverrideExpiry),
    ]
}

fn key() -> impl Strategy<Value = Key> {
    prop_oneof![
        Just(Key::Cluster),
        Just(Key::Chain),
        Just(Key::Keys),
        Just(Key::Guard(GuardScope::Default)),
        organization().prop_map(|org| Key::Guard(GuardScope::Organization(org, Owner::Cluster))),
        (organization(), agent()).prop_map(|(org, agent)| Key::Guard(GuardScope::Agent(
            org,
            agent,
            Owner::Cluster
        ))),
        (run(), 0..3_u8).prop_map(|(run, layer)| Key::Guard(GuardScope::Run(run, layer))),
        (organization(), session()).prop_map(|(id, session)| Key::Guard(GuardScope::Delegation(id, session))),
        (organization(), "(/own)?(/(team|agent|guard)/[ab]{1,2})?").prop_filter_map(
            "invalid scope",
            |(org, rest)| format!("org/{org}{rest}").parse().ok().map(Key::Guard)
        ),
        Just(Key::Guard(GuardScope::Ceiling)),
        Just(Key::Halt(Scope::Global)),
        organization().prop_map(|org| Key::Halt(Scope::Organization(org))),
        (organization(), agent()).prop_map(|(org, agent)| Key::Halt(Scope::Agent(org, agent))),
        session().prop_map(|id| Key::Halt(Scope::Session(id))),
        organization().prop_map(|org| Key::Balance(BalanceId::Scope(ScopeId::Organization(org)))),
        (organization(), agent())
            .prop_map(|(org, agent)| Key::Balance(BalanceId::Scope(ScopeId::Agent(org, agent)))),
        session().prop_map(|id| Key::Balance(BalanceId::Scope(ScopeId::Session(id)))),
        balance().prop_map(|key| Key::Balance(BalanceId::Budget(key))),
        balance().prop_map(Key::Override),
        balance().prop_map(Key::ExhaustedBalance),
        number().prop_map(Key::Budget),
        budget().prop_map(Key::BudgetNumber),
        (proptest::option::of(organization()), "[a=]{0,3}")
            .prop_map(|(org, term)| Key::BudgetIndex(org, term)),
        session().prop_map(Key::Session),
        (organization(), agent(), session()).prop_map(|(org, agent, id)| Key::SessionIndex(org, agent, id)),
        (session(), number()).prop_map(|(id, number)| Key::Call(id, number)),
        (session(), number()).prop_map(|(id, number)| Key::Hold(id, number)),
        (session(), number()).prop_map(|(id, block)| Key::Nonces(id, block)),
        (session(), number(), number()).prop_map(|(id, time, nonce)| Key::ExpiringNonce(
            id,
            Timestamp::from_nanos(time),
            nonce
        )),
        (session(), number(), (number(), number()))
            .prop_map(|(id, number, hash)| Key::PrunedCall(id, number, hash)),
        (session(), number()).prop_map(|(id, slot)| Key::Conversation(id, slot)),
        (session(), number()).prop_map(|(id, marker)| Key::ConversationIndex(id, marker)),
        (requester(), request()).prop_map(|(requester, id)| Key::Request(requester, id)),
        (number(), timer()).prop_map(|(nanos, timer)| Key::Timer(Timestamp::from_nanos(nanos), timer)),
        number().prop_map(Key::Seal),
        (organization(), agent()).prop_map(|(org, agent)| Key::TrackedCalls(org, agent)),
        (organization(), "[a-c]{0,2}").prop_map(Key::Answer),
        (number(), number()).prop_map(Key::AllowedCall),
        (organization(), usage_id()).prop_map(|(org, id)| Key::CurrentUsage(org, id)),
        (organization(), usage_period(), usage_key())
            .prop_map(|(org, (interval, start), key)| Key::Usage(org, interval, start, key)),
        organization().prop_map(Key::UsageQuota),
        run().prop_map(Key::Run),
        run().prop_map(|id| Key::Halt(Scope::Run(id))),
        session().prop_map(Key::RunIndex),
        pending_action().prop_map(Key::PendingAction),
        ("[\u{0}a/]{0,3}", pending_action()).prop_map(|(user, action)| Key::PendingActionIndex(user, action)),
        credential().prop_map(Key::Credential),
        keyword().prop_map(Key::Issuer),
        keyword().prop_map(Key::IssuerState),
        keyword().prop_map(Key::IssuerProposal),
        "[a/]{0,3}".prop_map(Key::User),
        "[a/]{0,3}".prop_map(Key::Subject),
        ("[a/]{0,3}", "[a/]{0,3}").prop_map(|(identity, member)| Key::UserIndex(identity, member)),
        "[AB]{0,3}".prop_map(Key::LoginRequest),
        credential().prop_map(Key::RevokedCredential),
        organization().prop_map(Key::AuditUsage),
        ("[ab]{0,3}", "[a/]{0,3}", credential()).prop_map(|(org, group, id)| Key::KeyIndex(org, group, id)),
        ("[\u{0}a/]{0,3}", credential()).prop_map(|(name, id)| Key::LoginIndex(name, id)),
        "[\u{0}a/]{0,3}".prop_map(Key::Erasure),
        "[\u{0}a/]{0,3}".prop_map(Key::Channel),
        "[\u{0}a/]{0,3}".prop_map(Key::StoredChannel),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn keys_round_trip(key in key()) {
        prop_assert_eq!(decode(&encode(&key)), Ok(key));
    }

    #[test]
    fn encoding_preserves_key_order(a in key(), b in key()) {
        let (bytes_a, bytes_b) = (encode(&a), encode(&b));
        // The first byte identifies the table, and the order is preserved only within a table.
        if bytes_a.first() == bytes_b.first() {
            prop_assert_eq!(bytes_a.cmp(&bytes_b), a.cmp(&b));
        } else {
            prop_assert_ne!(a, b);
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..24)) {
        if let Ok(key) = decode(&bytes) {
            prop_assert_eq!(encode(&key), bytes);
        }
    }
}

/// These bytes are stored on disk, so changing them requires a new storage format version.
#[test]
fn encoding_is_stable() {
    let session = SessionId::parse("s").unwrap();
    let rows = [
        (Key::Cluster, "01"),
        (Key::Chain, "02"),
        (Key::Guard(GuardScope::Default), "0300"),
        (Key::Halt(Scope::Global), "0400"),
        (
            Key::Balance(BalanceId::Scope(ScopeId::Session(session.clone()))),
            "050002730000",
        ),
        (Key::Session(session.clone()), "06730000"),
        (Key::Call(session.clone(), 258), "087300000000000000000102"),
        (Key::Hold(session.clone(), 1), "097300000000000000000001"),
        (Key::Nonces(session.clone(), 1), "0a7300000000000000000001"),
        (
            Key::Request(Requester::Identity("\0".into()), RequestId::parse("r").unwrap()),
            "0b0100ff0000720000",
        ),
        (
            Key::Timer(Timestamp::from_nanos(5), Timer::SessionIdle(session)),
            "0c000000000000000501730000",
        ),
        (Key::Keys, "0d"),
        (Key::Seal(7), "0e0000000000000007"),
        (
            Key::Run("org/o/user/u/agent/a/run/r".parse().unwrap()),
            "136f00006100007200000000750000",
        ),
        (Key::Credential(CredentialId::parse("k").unwrap()), "146b0000"),
        (
            Key::KeyIndex("o".to_owned(), "g".to_owned(), CredentialId::parse("k").unwrap()),
            "156f00006700006b0000",
        ),
        (
            Key::LoginIndex("p".to_owned(), CredentialId::parse("k").unwrap()),
            "167000006b0000",
        ),
        (Key::Channel("c".to_owned()), "17630000"),
        (Key::PriceFile, "b4"),
    ];
    for (key, hex) in rows {
        let bytes: String = encode(&key).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(bytes, hex, "{key:?}");
    }
}
