//! Every entry that is appended fits into one peer message: one that does not would never reach a quorum (faults A1).

use cluster::PEER_MESSAGE_MAX;
use store::MemoryNode;

pub fn every_entry_can_travel(node: &str, disk: &MemoryNode) -> Result<(), String> {
    match disk.log().largest_entry() {
        bytes if bytes > PEER_MESSAGE_MAX => Err(format!("{node} has an entry of {bytes} bytes")),
        _ => Ok(()),
    }
}
