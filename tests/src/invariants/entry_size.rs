//! Checks that every Raft log entry fits into one message between nodes. A larger entry could never
//! be replicated to a quorum.

use haltgate_cluster::PEER_MESSAGE_MAX;
use haltgate_store::MemoryNode;

use crate::invariants::violation::violated;
use crate::sim::SimResult;

/// Checks the largest entry that has been appended to a node's log.
pub fn entries_fit_in_a_peer_message(node: &str, disk: &MemoryNode) -> SimResult {
    match disk.log().largest_entry() {
        bytes if bytes > PEER_MESSAGE_MAX => violated(
            "the entry size limit",
            format!("{node} has an entry of {bytes} bytes"),
        ),
        _ => Ok(()),
    }
}
