use decision::{Timestamp, hex};
use proptest::prelude::proptest;

use super::{AdminCommand, CommandKind, Proof, Statement, TrustStore, browser_key};

/// Made by openssl, with keys that nobody has any more.
const AUTHORITIES: &str = include_str!("golden/authorities.txt");
const PROOFS: [&str; 4] = [
    include_str!("golden/p256.txt"),
    include_str!("golden/p384.txt"),
    include_str!("golden/rsa.txt"),
    include_str!("golden/ed25519.txt"),
];

fn authorities() -> TrustStore {
    TrustStore::of(&AdminCommand::parse(AUTHORITIES).unwrap()).unwrap()
}

#[test]
fn what_is_signed_is_golden_and_each_kind_of_key_signs() {
    let order = AdminCommand::new(CommandKind::Release)
        .with("request", "r1")
        .with("reason", "100% sure\nagain");
    let statement = Statement {
        cluster: "c1".into(),
        by: "cluster/admin/ada".into(),
        at: Timestamp::from_nanos(1_798_311_629_000_000_000),
        order: order.with("scope", "global").with("incident_id", ""),
    };
    assert_eq!(authorities().order().to_string(), AUTHORITIES);
    for text in PROOFS {
        let proof = Proof::parse(text).unwrap();
        assert_eq!(proof.signed[0].0, statement);
        assert_eq!(authorities().check(&proof).unwrap()[0], "serial/a1b");
    }
    assert_eq!(
        hex(&browser_key("secret").public()),
        "b20c51563eda7e3e46d2c57bd49db0ce54f8b067b9ba42517cffbbcf64f8b5ae"
    );
}

#[test]
fn no_letter_of_a_proof_can_be_another() {
    let (text, authorities) = (PROOFS[0], authorities());
    for place in 0..text.len() {
        let mut bytes = text.as_bytes().to_vec();
        bytes[place] ^= 1;
        let changed = Proof::parse(str::from_utf8(&bytes).unwrap());
        assert!(
            changed.is_none_or(|proof| authorities.check(&proof).is_err()),
            "byte {place}"
        );
    }
}

#[test]
fn who_need_not_sign_is_a_person_or_a_role() {
    let rows = [
        ("org/acme/approver/ada", true),
        ("org/acme/approver/*", true),
        ("cluster/operator/ci-*", true),
        ("*", false),
        ("org/acme/*", false),
        ("org/acme/agent/*", false),
        ("node/1", false),
        ("", false),
    ];
    for (name, is_good) in rows {
        let row = TrustStore {
            signing_exempt: vec![name.into()],
            ..authorities()
        };
        assert_eq!(row.check_form().is_ok(), is_good, "{name}");
    }
}

proptest! {
    #[test]
    fn no_value_makes_a_line_of_its_own(reason in "(%|%25|%0A|0A|25|\n|\r| |scope global|signature AA==){0,6}") {
        let mut proof = Proof::parse(PROOFS[0]).unwrap();
        proof.signed[0].0.order = AdminCommand::new(CommandKind::Release).with("reason", reason);
        assert_eq!(Proof::parse(&proof.to_string()), Some(proof));
    }
}
