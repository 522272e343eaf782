//! Status messages about halts, which the CLI and the console share.
//!
//! An operator must not believe that agents are stopped before they are. These messages therefore
//! report a scope as stopped on every node only after every node has confirmed the halt.
//!
//! A halt applies to a scope, such as an organization, and has one of three modes. From strongest
//! to weakest, they are `halt`, `pause` and `drain`.

use crate::proto::haltgate::admin::v1::{HaltMode, HaltsReleaseResponse, NodeHaltEpoch};

/// Explains what a halt or pause of a single session or run does not cover.
pub const RUN_STOP_LIMIT: &str = "this also stops later sessions with the same session key, but an agent that uses a new \
     key, or none, starts a new run that is not stopped";

/// Returns the name of a mode, the state of a scope in that mode, and a description of its effect.
pub fn describe_mode(mode: HaltMode) -> [&'static str; 3] {
    match mode {
        HaltMode::Halt | HaltMode::Unspecified => ["halt", "stopped", "no node allows calls in this scope"],
        HaltMode::Pause => ["pause", "paused", "every call waits until the halt is released"],
        HaltMode::Drain => ["drain", "drained", "no node opens new sessions in this scope"],
    }
}

/// Returns the name of a mode, as users type it.
pub fn mode_name(mode: HaltMode) -> &'static str {
    let [name, ..] = describe_mode(mode);
    name
}

/// Returns two alternative messages for a halt that was just engaged. Display the first if every
/// node has confirmed the halt, and the second otherwise.
///
/// The messages describe the mode that is in effect, which may be stronger than the requested mode.
/// `until` is the formatted expiry time of a halt in drain mode, or empty.
pub fn engaged_messages(in_effect: HaltMode, requested: HaltMode, until: &str) -> [String; 2] {
    let [name, state, effect] = describe_mode(in_effect);
    let until = match until {
        "" => String::new(),
        until => format!(", until {until}"),
    };
    // Compare the names, because `Unspecified` and `Halt` are the same mode.
    if name == mode_name(requested) {
        return [
            format!("{state} on every node{until}"),
            format!("engaged: {effect}{until}, but not every node has confirmed"),
        ];
    }
    let remains = format!("remains {state} (the stronger mode takes precedence); {effect}{until}");
    [
        format!("{remains}, on every node"),
        format!("{remains}, but not every node has confirmed"),
    ]
}

/// Returns two alternative messages for a halt that was just released. Display the first if every
/// node has confirmed the release, and the second otherwise.
pub fn released_messages(response: &HaltsReleaseResponse) -> [String; 2] {
    if response.needs_second_approver {
        return ["still engaged: a second admin must also release it within one hour"; 2].map(str::to_owned);
    }
    if !response.still_halted_by.is_empty() {
        let other = &response.still_halted_by;
        let message = format!("still engaged: one halt is released, but {other} has engaged another");
        return [message.clone(), message];
    }
    [
        "released on every node",
        "released, but not every node has confirmed",
    ]
    .map(str::to_owned)
}

/// Returns whether a node has confirmed that it has applied a halt epoch. The epoch is a counter
/// that increases whenever a halt is engaged or released.
pub fn has_confirmed(node: &NodeHaltEpoch, epoch: u64) -> bool {
    node.reachable && node.applied_epoch >= epoch
}

/// Describes whether a node has confirmed a halt epoch.
pub fn confirmation_status(node: &NodeHaltEpoch, epoch: u64) -> &'static str {
    match (node.reachable, has_confirmed(node, epoch)) {
        (true, true) => "confirmed",
        (true, false) => "not applied yet",
        (false, _) => "unreachable",
    }
}

/// Returns the IDs of the nodes that have not confirmed a halt epoch.
pub fn not_confirmed(nodes: &[NodeHaltEpoch], epoch: u64) -> Vec<u64> {
    let missing = nodes.iter().filter(|node| !has_confirmed(node, epoch));
    missing.map(|node| node.node_id).collect()
}

/// Returns a message that lists unreachable nodes.
pub fn unreachable_message(nodes: &[String]) -> String {
    match nodes {
        [one] => format!("node {one} is unreachable"),
        several => format!("nodes {} are unreachable", several.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::{HaltMode, engaged_messages};

    #[test]
    fn engaged_message_describes_mode_in_effect() {
        let [confirmed, unconfirmed] = engaged_messages(HaltMode::Pause, HaltMode::Drain, "");
        for message in [&confirmed, &unconfirmed] {
            assert!(
                message.starts_with("remains paused (the stronger mode takes precedence); "),
                "{message}"
            );
            assert!(!message.contains("drained"), "{message}");
        }
        let [confirmed, _] = engaged_messages(HaltMode::Drain, HaltMode::Drain, "2024-02-29T12:34:56Z");
        assert_eq!(confirmed, "drained on every node, until 2024-02-29T12:34:56Z");
    }
}
