//! Reads and decodes the state machine's rows from a database.

use haltgate_state_machine::row::{Fault, Key, Row, Rows};

use crate::db_keys;
use crate::format::codec;
use crate::kv::{Keyspace, Read, read_range};

/// Uncached access to the rows in a database or a view.
pub(crate) struct DbRows<'d>(pub &'d dyn Read);

impl Rows for DbRows<'_> {
    fn read(&self, key: &Key) -> Result<Option<Row>, Fault> {
        read_row(self.0, &db_keys::encode_inline(key))
    }

    fn scan(&self, from: &Key, until: &Key, limit: usize) -> Result<Vec<(Key, Row)>, Fault> {
        scan_rows(self.0, &db_keys::encode(from), &db_keys::encode(until), limit)
    }
}

/// Reads the row with an encoded key. Returns `None` if it does not exist.
pub(crate) fn read_row(db: &dyn Read, key: &[u8]) -> Result<Option<Row>, Fault> {
    let bytes = db.get(Keyspace::Rows, key)?;
    bytes.map(|bytes| decode_row(key, &bytes)).transpose()
}

/// Returns up to `limit` rows whose encoded keys are in `from..until`.
pub(crate) fn scan_rows(
    db: &dyn Read,
    from: &[u8],
    until: &[u8],
    limit: usize,
) -> Result<Vec<(Key, Row)>, Fault> {
    if from >= until {
        return Ok(Vec::new());
    }
    read_range(db, Keyspace::Rows, from, Some(until), limit, |key, value| {
        let decoded_key = db_keys::decode(key).map_err(|error| Fault::Storage(error.to_string()))?;
        Ok((decoded_key, decode_row(key, value)?))
    })
}

/// Decodes a row. `key` is used only in the error message.
pub(crate) fn decode_row(key: &[u8], bytes: &[u8]) -> Result<Row, Fault> {
    codec::decode_exact(bytes).map_err(|error| match db_keys::decode(key) {
        Ok(key) => Fault::Storage(format!("row {key:?}: {error}")),
        Err(_) => Fault::Storage(format!("row {key:02x?}: {error}")),
    })
}
