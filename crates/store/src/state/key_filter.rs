//! Which guards and halts there are. Each call asks for eight, and most of them were never put.

use std::collections::BTreeSet;

use machine::row::{Fault, Key};

use crate::keys;
use crate::kv::{Keyspace, Read};

/// Beyond so many, they are looked for like any other row.
const KEYS_MAX: usize = 16_384;

/// INVARIANT: where keys are known, every guard and halt of the disk is among them.
#[derive(Debug, Default)]
pub(crate) enum KeyFilter {
    #[default]
    Unread,
    Known(BTreeSet<Key>),
    Many,
}

impl KeyFilter {
    pub fn counts(key: &Key) -> bool {
        matches!(key, Key::Guard(_) | Key::Halt(_))
    }

    /// Whether the disk has no such row for certain.
    pub fn lacks(&mut self, disk: &dyn Read, key: &Key) -> Result<bool, Fault> {
        if let Self::Unread = self {
            *self = Self::read(disk)?;
        }
        Ok(self.is_known_to_lack(key))
    }

    /// The same without asking the disk.
    pub fn is_known_to_lack(&self, key: &Key) -> bool {
        matches!(self, Self::Known(keys) if !keys.contains(key))
    }

    /// Takes in a row that was written.
    pub fn put(&mut self, key: Key) {
        if let Self::Known(keys) = self
            && keys.insert(key)
            && keys.len() > KEYS_MAX
        {
            *self = Self::Many;
        }
    }

    fn read(disk: &dyn Read) -> Result<Self, Fault> {
        let mut few = Self::Known(BTreeSet::new());
        for table in [keys::table::GUARD, keys::table::HALT] {
            let visited = disk.visit(Keyspace::Rows, &[table], Some(&[table + 1]), &mut |key, _| {
                match keys::decode(key) {
                    Ok(key) => few.put(key),
                    Err(_) => few = Self::Many,
                }
                matches!(few, Self::Known(_))
            });
            visited.map_err(|error| Fault::Storage(error.to_string()))?;
        }
        Ok(few)
    }
}
