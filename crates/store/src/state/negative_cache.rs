//! A negative lookup cache for [guard](haltgate_state_machine::Guard) and halt rows.
//!
//! Deciding one call looks up about eight guard and halt keys, and most of them do not exist. This
//! filter keeps the set of existing keys in memory, so that a miss does not read from disk.

use std::collections::BTreeSet;

use haltgate_state_machine::row::{Fault, Key};

use crate::db_keys;
use crate::kv::{Keyspace, Read};

/// The filter disables itself if there are more keys than this.
const KEYS_MAX: usize = 16_384;

/// The set of guard and halt keys that may exist.
///
/// INVARIANT: A `Loaded` set contains every key in the database that the filter covers. It may also
/// contain deleted keys.
#[derive(Debug, Default)]
pub(crate) enum KeyFilter {
    #[default]
    NotLoaded,
    Loaded(BTreeSet<Key>),
    Disabled,
}

impl KeyFilter {
    /// Returns whether the filter applies to this kind of key. The limits of runs are left out,
    /// because there can be many, and they are read only if they exist.
    pub fn covers(key: &Key) -> bool {
        matches!(key, Key::Halt(_)) || matches!(key, Key::Guard(scope) if !scope.is_caller_supplied())
    }

    /// Returns `true` if the row certainly does not exist. The first call loads the keys from `db`.
    pub fn is_absent(&mut self, db: &dyn Read, key: &Key) -> Result<bool, Fault> {
        if let Self::NotLoaded = self {
            *self = Self::load(db)?;
        }
        Ok(self.is_known_absent(key))
    }

    /// Returns `true` if the filter is loaded and the row certainly does not exist.
    pub fn is_known_absent(&self, key: &Key) -> bool {
        matches!(self, Self::Loaded(keys) if !keys.contains(key))
    }

    /// Records that a row has been written.
    pub fn put(&mut self, key: Key) {
        if let Self::Loaded(keys) = self
            && Self::covers(&key)
            && keys.insert(key)
            && keys.len() > KEYS_MAX
        {
            *self = Self::Disabled;
        }
    }

    fn load(db: &dyn Read) -> Result<Self, Fault> {
        let mut filter = Self::Loaded(BTreeSet::new());
        for table in [db_keys::table::GUARD, db_keys::table::HALT] {
            db.visit(Keyspace::Rows, &[table], Some(&[table + 1]), &mut |key, _| {
                match db_keys::decode(key) {
                    Ok(key) => filter.put(key),
                    Err(_) => filter = Self::Disabled,
                }
                matches!(filter, Self::Loaded(_))
            })?;
        }
        Ok(filter)
    }
}
