//! Tests of the text format and the verification of signed admin commands.
//!
//! A proof contains a user's signed statement of a command, and the user's certificate. The trust
//! store lists the CAs that may issue such certificates.

use haltgate_decision::{Timestamp, hex};
use proptest::prelude::proptest;

use super::{AdminCommand, CommandKind, Proof, Statement, TrustStore, browser_key};

/// These fixtures were created with `openssl`. Their private keys were discarded.
const AUTHORITIES: &str = include_str!("golden/authorities.txt");
const PROOFS: [&str; 4] = [
    include_str!("golden/p256.txt"),
    include_str!("golden/p384.txt"),
    include_str!("golden/rsa.txt"),
    include_str!("golden/ed25519.txt"),
];

fn trust_store() -> TrustStore {
    TrustStore::from_command(&AdminCommand::parse(AUTHORITIES).unwrap()).unwrap()
}

#[test]
fn golden_proofs_verify_for_every_key_type() {
    let command = AdminCommand::new(CommandKind::Release)
        .with("request", "r1")
        .with("reason", "100% sure\nagain");
    let statement = Statement {
        cluster: "c1".into(),
        by: "cluster/admin/ada".into(),
        at: Timestamp::from_nanos(1_798_311_629_000_000_000),
        command: command.with("scope", "global").with("incident_id", ""),
    };
    assert_eq!(trust_store().to_command().to_string(), AUTHORITIES);
    for text in PROOFS {
        let proof = Proof::parse(text).unwrap();
        // `signed` contains (statement, signature) pairs. `check` returns the identifiers by which
        // the certificate can be revoked, starting with its serial number.
        assert_eq!(proof.signed[0].0, statement);
        assert_eq!(trust_store().check(&proof).unwrap()[0], "serial/a1b");
    }
    assert_eq!(
        hex(&browser_key("secret").public()),
        "b20c51563eda7e3e46d2c57bd49db0ce54f8b067b9ba42517cffbbcf64f8b5ae"
    );
}

#[test]
fn any_modified_byte_invalidates_a_proof() {
    let (text, trust_store) = (PROOFS[0], trust_store());
    for index in 0..text.len() {
        let mut bytes = text.as_bytes().to_vec();
        bytes[index] ^= 1;
        let changed = Proof::parse(str::from_utf8(&bytes).unwrap());
        assert!(
            changed.is_none_or(|proof| trust_store.check(&proof).is_err()),
            "byte {index}"
        );
    }
}

#[test]
fn signing_exemptions_must_name_a_user_or_role() {
    let cases = [
        ("org/acme/approver/ada", true),
        ("org/acme/approver/*", true),
        ("cluster/operator/ci-*", true),
        ("*", false),
        ("org/acme/*", false),
        ("org/acme/agent/*", false),
        ("node/1", false),
        ("", false),
    ];
    for (name, is_valid) in cases {
        let store = TrustStore {
            signing_exempt: vec![name.into()],
            ..trust_store()
        };
        assert_eq!(store.check_well_formed().is_ok(), is_valid, "{name}");
    }
}

proptest! {
    #[test]
    fn values_cannot_inject_lines(reason in "(%|%25|%0A|0A|25|\n|\r| |scope global|signature AA==){0,6}") {
        let mut proof = Proof::parse(PROOFS[0]).unwrap();
        proof.signed[0].0.command = AdminCommand::new(CommandKind::Release).with("reason", reason);
        assert_eq!(Proof::parse(&proof.to_string()), Some(proof));
    }
}
