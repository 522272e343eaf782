//! The faulty writes of the deliberate bugs that affect the state machine. See [`Bug`].

use crate::db_keys::table;
use crate::error::DiskError;
use crate::fault_injection::injected_bugs::Bug;
use crate::kv::write_buffer::{Batch, WriteBuffer};
use crate::kv::{Durability, Keyspace, KvStore, Op};

/// Deletes a table from a newly installed state if one of the `InstallLoses` bugs is enabled.
pub(crate) fn drop_table(db: &dyn KvStore) -> Result<(), DiskError> {
    for (bug, table) in [
        (Bug::InstallLosesNonces, table::NONCES),
        (Bug::InstallLosesLatches, table::SCOPE_STATE),
        (Bug::InstallLosesHalts, table::HALT),
    ] {
        if bug.is_enabled() {
            let delete = Op::DeleteRange(Keyspace::Rows, vec![table], vec![table + 1]);
            db.write(&[delete], Durability::Synced)?;
        }
    }
    Ok(())
}

/// Writes the buffered rows before it buffers their audit entries, for [`Bug::AuditOutsideBatch`].
pub(crate) fn write_separately(db: &WriteBuffer, entries: &[haltgate_audit::Entry]) -> Result<(), DiskError> {
    if !entries.is_empty() {
        db.write(&[], Durability::Unsynced)?;
        let mut batch = Batch::default();
        crate::format::codec::add_audit_entries(&mut batch, entries);
        db.push(batch);
    }
    Ok(())
}
