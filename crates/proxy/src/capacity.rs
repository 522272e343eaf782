//! Divides the proxy's capacity, so that the heaviest users are refused first as a pool fills.
//!
//! Open requests cannot be taken back, so a small part must stay free for newcomers. For one
//! upstream, a key may use eight times as much as remains free, and an organization sixteen times as
//! much. Alone, they can therefore have 8/9 and 16/17 of a pool. Their totals may be 1.5 times
//! those multiples, so an upstream that hangs leaves room for a fallback. The unverified keys of one
//! network can have 9/10.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use haltgate_decision::Digest;
use parking_lot::Mutex;
use prometheus::IntGauge;

use crate::failure::Failure;

const KEY_FACTOR: usize = 8;
const NETWORK_FACTOR: usize = 9;
const ORGANIZATION_FACTOR: usize = 16;
/// The part of a response buffer that needs no reservation, so that a full pool does not cut
/// ordinary responses. The limit on open requests bounds the total.
const UNCOUNTED_RESPONSE_BYTES: usize = 64 << 10;

/// An amount of memory or pending work.
#[derive(Clone)]
pub struct Pool(Arc<Mutex<PoolState>>);

struct PoolState {
    /// The name in errors and metrics.
    limit: &'static str,
    gauge: IntGauge,
    free: usize,
    /// The amount that each share uses, if it is not zero.
    used: HashMap<Share, usize>,
}

/// What a key, a network or an organization uses.
#[derive(PartialEq, Eq, Hash)]
enum Share {
    Total(Digest),
    /// The part for one upstream, or for the work that does not wait for any.
    Upstream(Digest, Option<Digest>),
}

/// The digests of the API key and the organization that a reservation counts against.
#[derive(Clone, Copy)]
pub struct Consumer {
    pub key: Digest,
    /// The client's network, which counts only until the cluster has accepted the key.
    pub network: Option<Digest>,
    pub organization: Digest,
    /// The upstream that the work waits for.
    pub upstream: Option<Digest>,
}

impl Consumer {
    /// Returns each share, and the multiple of the free amount that it may use.
    fn shares(self) -> impl Iterator<Item = (Share, usize)> {
        [(self.key, KEY_FACTOR), (self.organization, ORGANIZATION_FACTOR)]
            .into_iter()
            .flat_map(move |(id, factor)| {
                [
                    (Share::Upstream(id, self.upstream), factor),
                    (Share::Total(id), factor * 3 / 2),
                ]
            })
            .chain(
                self.network
                    .map(|network| (Share::Total(network), NETWORK_FACTOR)),
            )
    }
}

/// A part of a pool, which is returned when this value is dropped.
pub struct Reservation {
    pool: Pool,
    consumer: Consumer,
    amount: usize,
}

impl Pool {
    pub fn new(limit: &'static str, size: usize, gauge: IntGauge) -> Self {
        let used = HashMap::new();
        Self(Arc::new(Mutex::new(PoolState {
            limit,
            gauge,
            free: size,
            used,
        })))
    }

    /// Reserves `amount` units, or fails if that would exceed the consumer's share.
    pub fn reserve(&self, consumer: Consumer, amount: usize) -> Result<Reservation, Failure> {
        let mut reservation = Reservation {
            pool: self.clone(),
            consumer,
            amount: 0,
        };
        reservation.grow(amount)?;
        Ok(reservation)
    }
}

impl Reservation {
    /// Reserves `amount` more units, or fails if that would exceed the consumer's share.
    pub fn grow(&mut self, amount: usize) -> Result<(), Failure> {
        let mut state = self.pool.0.lock();
        let free = state
            .free
            .checked_sub(amount)
            .ok_or_else(|| Failure::overloaded(state.limit))?;
        let fits = |(id, factor): (Share, usize)| {
            state.used.get(&id).unwrap_or(&0) + amount <= free.saturating_mul(factor)
        };
        if !self.consumer.shares().all(fits) {
            return Err(Failure::overloaded(state.limit));
        }
        state.free = free;
        state.gauge.add(i64::try_from(amount).unwrap_or(0));
        for (id, _) in self.consumer.shares() {
            *state.used.entry(id).or_default() += amount;
        }
        self.amount += amount;
        Ok(())
    }
}

/// The memory for a response buffer.
pub struct ResponseMemory(Reservation);

impl ResponseMemory {
    pub fn new(pool: &Pool, consumer: Consumer) -> Self {
        Self(Reservation {
            pool: pool.clone(),
            consumer,
            amount: 0,
        })
    }

    /// Extends the reservation to a buffer of `size` bytes.
    pub fn grow_to(&mut self, size: usize) -> Result<(), Failure> {
        match size.saturating_sub(UNCOUNTED_RESPONSE_BYTES + self.0.amount) {
            0 => Ok(()),
            missing => self.0.grow(missing),
        }
    }

    /// Keeps the reservation until `bytes` is dropped, which a slow client can delay.
    pub fn attach(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(ReservedBytes { bytes, _memory: self })
    }

    /// Attaches a separate reservation to a chunk that leaves the buffer.
    pub fn reserve_chunk(&self, chunk: Bytes) -> Result<Bytes, Failure> {
        if chunk.len() <= UNCOUNTED_RESPONSE_BYTES {
            return Ok(chunk);
        }
        let mut memory = Self::new(&self.0.pool, self.0.consumer);
        memory.grow_to(chunk.len())?;
        Ok(memory.attach(chunk))
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _memory: ResponseMemory,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut state = self.pool.0.lock();
        state.free += self.amount;
        state.gauge.sub(i64::try_from(self.amount).unwrap_or(0));
        for (id, _) in self.consumer.shares() {
            if let Some(used) = state.used.remove(&id).filter(|used| *used > self.amount) {
                state.used.insert(id, used - self.amount);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Consumer, Digest, IntGauge, Pool, ResponseMemory};

    fn pool(size: usize) -> Pool {
        Pool::new("test", size, IntGauge::new("used", "Used.").unwrap())
    }

    fn consumer(organization: &[u8], key: u8) -> Consumer {
        Consumer {
            key: Digest::sha256(&[key]),
            network: None,
            upstream: None,
            organization: Digest::sha256(organization),
        }
    }

    #[test]
    fn response_counts_until_the_client_has_read_it() {
        let mut memory = ResponseMemory::new(&pool(2 << 20), consumer(b"acme", 1));
        let unread = memory.reserve_chunk(vec![0_u8; 1 << 20].into()).unwrap();
        assert!(memory.grow_to(1000).is_ok());
        assert!(memory.grow_to(1 << 20).is_err());
        drop(unread);
        assert!(memory.grow_to(1 << 20).is_ok());
    }

    #[test]
    fn hung_upstream_leaves_room_for_a_fallback_and_for_other_keys() {
        let pool = pool(153);
        let take_all = |(key, upstream): (u8, u8)| {
            let consumer = Consumer {
                upstream: Some(Digest::sha256(&[upstream])),
                ..consumer(b"acme", key)
            };
            Vec::from_iter(std::iter::from_fn(|| pool.reserve(consumer, 1).ok()))
        };
        let taken = [(1, 1), (1, 2), (1, 3), (2, 1), (2, 2)].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [136, 5, 0, 3, 2]);
    }

    #[test]
    fn organization_with_many_keys_leaves_room_for_others() {
        let pool = pool(153);
        let take_all = |organization: &[u8], key: u8| {
            Vec::from_iter(std::iter::from_fn(|| {
                pool.reserve(consumer(organization, key), 1).ok()
            }))
        };
        let taken = [1, 2, 3].map(|key| take_all(b"acme", key));
        assert_eq!(taken.each_ref().map(Vec::len), [136, 8, 0]);
        assert_eq!(take_all(b"globex", 4).len(), 8);
        drop(taken);
        assert!(pool.0.lock().used.is_empty());
        assert_eq!(take_all(b"acme", 1).len(), 136);
    }
}
