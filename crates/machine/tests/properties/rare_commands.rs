//! Generates the commands that `Step` does not cover: API keys, revocations, console sessions,
//! channel cursors, key retirement and bundles.

use decision::{AgentId, CredentialId, Digest, DurationNs, OrganizationId};
use machine::Command;
use machine::command::{
    AdvanceChannelCursor, ConsoleUsed, EndConsole, IssueCredential, OpenConsole, Principal, PutBundle,
    RetireKey, RevokeCredential, SetRevocation,
};

use super::names::{GUARDS, guards, person, request, root};

/// Derives a command from `number`. The commands share a few IDs so that they interact.
pub fn seldom(number: u32) -> Command {
    let drawn = Digest::of(&number.to_be_bytes());
    let dice = |which: usize, sides: usize| usize::from(drawn.as_bytes()[which]) % sides;
    let named = |which| CredentialId::parse(&dice(which, 3).to_string().repeat(32)).unwrap();
    let (id, other, secret, why) = (named(0), named(1), Digest::of(&[]), "so".to_owned());
    let (by, request) = (root(), request(&format!("seldom-{number}"), ""));
    match dice(2, 9) {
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
        2 => Command::SetRevocation(SetRevocation {
            by,
            mark: person(1).name,
            revoke: dice(3, 2) == 0,
            reason: why,
            request,
            own: Vec::new(),
            two_person: None,
            judged_at: None,
        }),
        3 => Command::OpenConsole(OpenConsole {
            by: Principal {
                credential: (dice(3, 2) == 0).then_some(other),
                ..person(1)
            },
            id,
            secret,
            marks: Vec::new(),
            until: None,
            key: Some([7; 32].into()),
        }),
        4 => Command::ConsoleUsed(ConsoleUsed { id }),
        5 => Command::EndConsole(EndConsole {
            by,
            person: person(1),
            only: None,
            reason: why,
        }),
        6 => Command::AdvanceChannelCursor(AdvanceChannelCursor {
            channel: why,
            to: u64::from(number % 100),
        }),
        7 => Command::RetireKey(RetireKey {
            by,
            key_id: "0".repeat(16),
            justification: why,
            request,
        }),
        _ => Command::PutBundle(PutBundle {
            by,
            guards: vec![("org/globex".parse().unwrap(), guards(dice(3, GUARDS)))],
            request,
            justification: why,
            signature: Vec::new(),
        }),
    }
}
