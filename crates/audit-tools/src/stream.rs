//! Decodes the audit entries that a node streams.

use haltgate_audit::Entry;
use haltgate_protocol::proto::shackle::v1::AuditEntry;

use crate::error::ToolError;

/// Decodes a streamed entry, and checks that it directly follows the entry `previous`. A gap
/// means that the node has omitted the entries of other organizations.
pub fn next_entry(message: &AuditEntry, previous: u64) -> Result<Entry, ToolError> {
    let entry = haltgate_protocol::audit::entry(message).map_err(ToolError::InvalidResponse)?;
    if entry.sequence != previous.saturating_add(1) {
        return Err(ToolError::OwnOrganizationOnly);
    }
    Ok(entry)
}
