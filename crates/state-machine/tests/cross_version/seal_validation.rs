//! Tests the validation of seals.

use haltgate_audit::{Signer, seal};
use haltgate_state_machine::command::RegisterKey;
use haltgate_state_machine::version::OLDEST;
use haltgate_state_machine::{Command, Refusal, Reply};

use crate::fixture::{World, membership_change};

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
    let mut other_entries = world.entries.clone();
    other_entries.last_mut().unwrap().reason.push('x');
    let entry_broken = seal(&signer, &other_entries).unwrap();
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
