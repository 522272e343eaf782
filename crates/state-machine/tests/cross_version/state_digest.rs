//! Tests that the state digest does not depend on how many batches are applied at once.

use haltgate_audit::Signer;
use haltgate_decision::Timestamp;
use haltgate_state_machine::command::RegisterKey;
use haltgate_state_machine::row::Read as _;
use haltgate_state_machine::version::OLDEST;
use haltgate_state_machine::{Batch, Command, Overlay, Position, apply};

use crate::fixture::{World, membership_change};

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
