//! Tests that an audit entry names the node that authenticated its command.

use haltgate_state_machine::version::OLDEST;

use crate::fixture::{World, membership_change};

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
