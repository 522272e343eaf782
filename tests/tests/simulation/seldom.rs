//! The commands that the machine's own properties do not draw: keys, identities, browsers, bundles.

use decision::{AgentId, CredentialId, Digest, DurationNs, OrganizationId};
use machine::Command;
use machine::command::{
    ChannelTold, ConsoleUsed, EndConsole, Identities, IssueCredential, OpenConsole, Principal, PutBundle,
    RetireKey, RevokeCredential,
};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::names::{GUARDS, guards, person, request, root};

/// About few things, so that they meet each other.
pub fn seldom(rng: &mut StdRng) -> Command {
    let mut named = || CredentialId::parse(&rng.random_range(0..3).to_string().repeat(32)).unwrap();
    let (id, other, secret, why) = (named(), named(), Digest::of(&[]), "so".to_owned());
    let (by, request) = (root(), request(&format!("seldom-{}", rng.random::<u32>()), ""));
    match rng.random_range(0..9) {
        0 => Command::IssueCredential(IssueCredential {
            by,
            id,
            holder: Principal::agent(
                &OrganizationId::parse("acme").unwrap(),
                &AgentId::parse("bot-1").unwrap(),
            ),
            secret,
            valid_for: DurationNs::from_secs(3_600),
            request,
        }),
        1 => Command::RevokeCredential(RevokeCredential {
            by,
            id,
            reason: why,
            request,
        }),
        2 => Command::Identities(Identities {
            by,
            mark: person(1).name,
            revoke: rng.random(),
            reason: why,
            request,
            own: Vec::new(),
            two_person: None,
            judged_at: None,
        }),
        3 => Command::OpenConsole(OpenConsole {
            by: Principal {
                credential: rng.random::<bool>().then_some(other),
                ..person(1)
            },
            id,
            secret,
            marks: Vec::new(),
            until: None,
            key: Some([7; 32]),
        }),
        4 => Command::ConsoleUsed(ConsoleUsed { id }),
        5 => Command::EndConsole(EndConsole {
            by,
            person: person(1),
            only: None,
            reason: why,
        }),
        6 => Command::ChannelTold(ChannelTold {
            channel: why,
            to: rng.random_range(0..100),
        }),
        7 => Command::RetireKey(RetireKey {
            by,
            key_id: "0".repeat(16),
            justification: why,
            request,
        }),
        _ => Command::PutBundle(PutBundle {
            by,
            guards: vec![("org/globex".parse().unwrap(), guards(rng.random_range(0..GUARDS)))],
            request,
            justification: why,
            signature: Vec::new(),
        }),
    }
}
