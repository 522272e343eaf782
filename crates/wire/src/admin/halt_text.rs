//! What a halt has come to, in words: the same on the command line and in the console. A scope is "stopped" where every node
//! has confirmed, and nowhere else.

use crate::proto::haltgate::admin::v1::{HaltMode, NodeHaltEpoch};

/// A mode by its name, what it makes of a scope, and what that means there.
pub fn words_of(mode: HaltMode) -> [&'static str; 3] {
    match mode {
        HaltMode::Halt | HaltMode::Unspecified => ["halt", "stopped", "no node allows it any more"],
        HaltMode::Pause => ["pause", "paused", "every call is a question"],
        HaltMode::Drain => ["drain", "drained", "no node opens a session there any more"],
    }
}

pub fn mode_word(mode: HaltMode) -> &'static str {
    let [word, ..] = words_of(mode);
    word
}

/// How it is said that a scope is engaged, where every node has confirmed and where not. The mode in force decides: it
/// may be a stronger one than was asked for. `until` is when a drain ends, or empty.
pub fn engaged_words(in_force: HaltMode, asked: HaltMode, until: &str) -> [String; 2] {
    let [word, state, effect] = words_of(in_force);
    let until = match until {
        "" => String::new(),
        until => format!(", until {until}"),
    };
    if word == mode_word(asked) {
        return [
            format!("{state} on every node{until}"),
            format!("engaged: {effect}{until}, but not every node has confirmed"),
        ];
    }
    let stays = format!("stays {state} (the stronger mode stays); {effect}{until}");
    [
        format!("{stays}, on every node"),
        format!("{stays}, but not every node has confirmed"),
    ]
}

/// The same of a release.
pub const fn released_words(needs_second_approver: bool) -> [&'static str; 2] {
    if needs_second_approver {
        return ["still engaged: another person who may release it has to give the same order within an hour";
            2];
    }
    [
        "released on every node",
        "released, but not every node has confirmed",
    ]
}

/// Says whether a node has told that it has applied an epoch.
pub fn has(node: &NodeHaltEpoch, epoch: u64) -> bool {
    node.reachable && node.applied_epoch >= epoch
}

/// What a node says of an epoch.
pub fn says(node: &NodeHaltEpoch, epoch: u64) -> &'static str {
    match (node.reachable, has(node, epoch)) {
        (true, true) => "confirmed",
        (true, false) => "has not applied it yet",
        (false, _) => "does not answer",
    }
}

/// The nodes that have not said that they have applied an epoch.
pub fn not_confirmed(nodes: &[NodeHaltEpoch], epoch: u64) -> Vec<u64> {
    let missing = nodes.iter().filter(|node| !has(node, epoch));
    missing.map(|node| node.node_id).collect()
}

/// Names nodes that are silent.
pub fn no_answer(nodes: &[String]) -> String {
    match nodes {
        [one] => format!("node {one} does not answer"),
        more => format!("nodes {} do not answer", more.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::{HaltMode, engaged_words};

    #[test]
    fn the_words_are_of_the_mode_in_force() {
        let [everywhere, so_far] = engaged_words(HaltMode::Pause, HaltMode::Drain, "");
        for words in [&everywhere, &so_far] {
            assert!(
                words.starts_with("stays paused (the stronger mode stays); "),
                "{words}"
            );
            assert!(!words.contains("drained"), "{words}");
        }
        let [everywhere, _] = engaged_words(HaltMode::Drain, HaltMode::Drain, "2024-02-29T12:34:56Z");
        assert_eq!(everywhere, "drained on every node, until 2024-02-29T12:34:56Z");
    }
}
