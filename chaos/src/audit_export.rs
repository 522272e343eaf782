//! Reads an audit export as untyped JSON values.

use std::path::Path;

use serde_json::Value;

/// An audit entry: the value of the `entry` key in one line of an export.
pub type AuditEntry = Value;

/// Reads the entries of an export in order, skipping the lines that contain signatures and keys.
pub fn read(path: &Path) -> Vec<AuditEntry> {
    let text = std::fs::read_to_string(path).expect("the audit export should be readable");
    text.lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("each line of the export should be JSON"))
        .filter_map(|mut line| line.get_mut("entry").map(Value::take))
        .collect()
}

/// Returns the entry with the given sequence number. Sequence numbers start at 1 and have no gaps.
pub fn at(chain: &[AuditEntry], sequence: u64) -> &AuditEntry {
    let index = usize::try_from(sequence - 1).expect("the sequence number should fit in usize");
    let entry = &chain[index];
    assert_eq!(entry["sequence"], sequence);
    entry
}
