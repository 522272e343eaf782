//! A map that forgets the entries that have not been used for the longest time.

use std::collections::HashMap;

use haltgate_decision::Digest;

/// A map with at most twice `generation_size` entries. When the current generation is full, it
/// replaces the previous one. Using an entry moves it to the current generation.
pub struct BoundedMap<V> {
    generation_size: usize,
    current: HashMap<Digest, V>,
    previous: HashMap<Digest, V>,
}

impl<V> BoundedMap<V> {
    pub fn new(generation_size: usize) -> Self {
        Self {
            generation_size,
            current: HashMap::new(),
            previous: HashMap::new(),
        }
    }

    pub fn get(&mut self, key: Digest) -> Option<&mut V> {
        if let Some(value) = self.previous.remove(&key) {
            self.insert(key, value);
        }
        self.current.get_mut(&key)
    }

    pub fn insert(&mut self, key: Digest, value: V) {
        self.remove(key);
        if self.current.len() >= self.generation_size {
            self.previous = std::mem::take(&mut self.current);
        }
        self.current.insert(key, value);
    }

    /// Removes the expired entries if the map would otherwise grow at the next insertion. Called
    /// before each insertion, this takes amortized constant time.
    pub fn make_room(&mut self, is_expired: impl Fn(&V) -> bool) {
        if self.current.len() == self.current.capacity() {
            self.previous.retain(|_, value| !is_expired(value));
            self.current.retain(|_, value| !is_expired(value));
            self.current.reserve(self.current.len());
        }
    }

    pub fn remove(&mut self, key: Digest) {
        self.previous.remove(&key);
        self.current.remove(&key);
    }
}

/// Returns a key that identifies a sequence of strings.
pub fn key(parts: &[&str]) -> Digest {
    Digest::sha256_all(parts.iter().map(|part| Digest::sha256(part.as_bytes())))
}

#[cfg(test)]
mod tests {
    use super::{BoundedMap, key};

    #[test]
    fn expired_entries_do_not_accumulate() {
        let mut map = BoundedMap::new(10_000);
        map.insert(key(&["lasting"]), u32::MAX);
        for now in 0..1_000 {
            map.make_room(|expiry| *expiry < now);
            map.insert(key(&[&now.to_string()]), now + 5);
        }
        assert!(map.current.len() < 100);
        assert!(map.get(key(&["lasting"])).is_some());
    }

    #[test]
    fn entry_in_use_survives_while_others_are_forgotten() {
        let mut map = BoundedMap::new(4);
        map.insert(key(&["used"]), 0);
        for number in 0..100 {
            map.insert(key(&[&number.to_string()]), number);
            assert!(map.get(key(&["used"])).is_some());
            assert!(map.current.len() + map.previous.len() <= 8);
        }
    }
}
