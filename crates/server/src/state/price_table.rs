//! Keeps the replicated price table in its parsed form.

use haltgate_pipeline::prices::PriceTable;
use haltgate_state_machine::row::price::PriceFile;
use haltgate_state_machine::row::{Fault, Read as _, Rows};
use parking_lot::Mutex;

/// The table that an admin has loaded, with its ID. It is parsed once after each change.
#[derive(Default)]
pub(super) struct PriceTableCache(Mutex<Option<(u64, PriceTable)>>);

impl PriceTableCache {
    /// Returns the table that is in effect in `rows`.
    pub fn get(&self, rows: &impl Rows) -> Result<PriceTable, Fault> {
        let Some(id) = rows.cluster()?.and_then(|cluster| cluster.price_file) else {
            return Ok(PriceTable::built_in());
        };
        let mut cached = self.0.lock();
        if let Some((_, table)) = cached.as_ref().filter(|(cached_id, _)| *cached_id == id) {
            return Ok(table.clone());
        }
        let table = match rows.get::<PriceFile>(&())?.as_ref().map(PriceTable::from_file) {
            Some(Ok(table)) => table,
            // Another release may have accepted the file. Failing here would lose reports.
            Some(Err(error)) => {
                tracing::error!(%error, "cannot read the loaded price table; using the built-in one");
                PriceTable::built_in()
            }
            None => return Ok(PriceTable::built_in()),
        };
        *cached = Some((id, table.clone()));
        Ok(table)
    }
}
