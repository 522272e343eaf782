//! A keyed token bucket rate limiter, and a set and a map with the same bounded storage.
//!
//! Callers control the keys, so these types evict unused keys instead of growing without limit.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::{Duration, Instant};

use haltgate_protocol::{Code, RpcError};
use parking_lot::Mutex;

use crate::limits::pools::ratio;

/// The maximum number of keys in each of the two maps of a [`Generations`], which amounts to a few
/// megabytes. An evicted key starts again with a full bucket.
const KEYS_MAX: usize = 65_536;

/// One token bucket per key. A bucket holds one second's worth of tokens and refills continuously.
#[derive(Debug)]
pub struct RateLimiter<K> {
    /// Tokens per second, or `None` if the limit is disabled.
    rate: Option<u32>,
    buckets: Mutex<Generations<K, Bucket>>,
}

/// A set that evicts old keys. It caches facts that never change, so an eviction only causes
/// another lookup.
#[derive(Debug)]
pub struct BoundedSet<K>(Mutex<Generations<K, ()>>);

impl<K: Hash + Eq> BoundedSet<K> {
    pub fn contains(&self, key: &K) -> bool {
        let known = self.0.lock();
        known.young.contains_key(key) || known.old.contains_key(key)
    }

    pub fn insert(&self, key: K) {
        self.0.lock().entry(key, ());
    }
}

impl<K> Default for BoundedSet<K> {
    fn default() -> Self {
        Self(Mutex::new(Generations::new(KEYS_MAX)))
    }
}

/// A cache that evicts the keys that have not been used recently.
#[derive(Debug)]
pub struct BoundedMap<K, V>(Mutex<Generations<K, V>>);

impl<K: Hash + Eq, V: Clone> BoundedMap<K, V> {
    /// Creates a map that keeps at least `keys` keys, and at most twice as many.
    pub fn new(keys: usize) -> Self {
        Self(Mutex::new(Generations::new(keys)))
    }

    pub fn get(&self, key: &K) -> Option<V> {
        let mut known = self.0.lock();
        if let Some(value) = known.young.get(key) {
            return Some(value.clone());
        }
        let (key, value) = known.old.remove_entry(key)?;
        Some(known.entry(key, value).clone())
    }

    pub fn insert(&self, key: K, value: V) {
        let initial = value.clone();
        *self.0.lock().entry(key, initial) = value;
    }
}

/// An approximate LRU map. When `young` is full, it replaces `old`, which evicts the keys that were
/// not used since the previous rotation.
#[derive(Debug)]
struct Generations<K, V> {
    /// The keys that have been used since the last rotation.
    young: HashMap<K, V>,
    /// The keys from before the last rotation. Using one moves it back to `young`.
    old: HashMap<K, V>,
    keys_max: usize,
}

impl<K, V> Generations<K, V> {
    fn new(keys_max: usize) -> Self {
        Self {
            young: HashMap::new(),
            old: HashMap::new(),
            keys_max,
        }
    }

    /// Returns the value of `key`, which is `initial` if the key is not in the map.
    fn entry(&mut self, key: K, initial: V) -> &mut V
    where
        K: Hash + Eq,
    {
        if self.young.len() >= self.keys_max && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        let value = self.old.remove(&key).unwrap_or(initial);
        self.young.entry(key).or_insert(value)
    }
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    /// The balance in billionths of a token. It is negative if `reserve` or `spend` overdrew the
    /// bucket.
    tokens: i64,
    refilled_at: Instant,
}

/// One token, in the unit of `Bucket::tokens`. With this unit, a rate of N tokens per second adds
/// exactly N units per nanosecond.
const TOKEN: i64 = 1_000_000_000;

impl<K: Hash + Eq> RateLimiter<K> {
    /// Creates a limiter. A rate of 0 disables it.
    pub fn new(per_second: u32) -> Self {
        Self {
            rate: (per_second > 0).then_some(per_second),
            buckets: Mutex::new(Generations::new(KEYS_MAX)),
        }
    }

    /// Takes one token, or returns the time until one is available.
    pub fn take(&self, key: K, now: Instant) -> Result<(), Duration> {
        self.with_bucket(key, now, |bucket, rate| {
            let left = bucket.tokens.saturating_sub(TOKEN);
            if left < 0 {
                return Err(refill_time(left, rate));
            }
            bucket.tokens = left;
            Ok(())
        })
        .unwrap_or(Ok(()))
    }

    /// Takes one token in advance and returns how long the caller must wait to respect the rate.
    /// The wait is at most one second.
    pub fn reserve(&self, key: K, now: Instant) -> Duration {
        self.with_bucket(key, now, |bucket, rate| {
            let floor = i64::from(rate).saturating_mul(-TOKEN);
            bucket.tokens = bucket.tokens.saturating_sub(TOKEN).max(floor);
            refill_time(bucket.tokens, rate)
        })
        .unwrap_or_default()
    }

    /// Takes `tokens` tokens unless the key is more than `burst` ahead of the rate, in which case it
    /// returns the time to wait.
    pub fn take_with_burst(&self, key: K, tokens: usize, burst: Duration) -> Result<(), Duration>
    where
        K: Clone,
    {
        let now = Instant::now();
        if let Some(wait) = self.debt(key.clone(), now).checked_sub(burst) {
            return Err(wait);
        }
        self.spend(key, tokens, now);
        Ok(())
    }

    /// Returns the time until an overdrawn bucket has refilled to zero.
    pub fn debt(&self, key: K, now: Instant) -> Duration {
        let owed = self.with_bucket(key, now, |bucket, rate| refill_time(bucket.tokens, rate));
        owed.unwrap_or_default()
    }

    /// Takes `tokens` tokens, even if that overdraws the bucket.
    pub fn spend(&self, key: K, tokens: usize, now: Instant) {
        let spent = i64::try_from(tokens).unwrap_or(i64::MAX).saturating_mul(TOKEN);
        self.with_bucket(key, now, |bucket, _| {
            bucket.tokens = bucket.tokens.saturating_sub(spent)
        });
    }

    /// Returns the used fraction of the emptiest bucket. This visits every recent key.
    pub fn used_ratio(&self, now: Instant) -> f64 {
        let Some(rate) = self.rate else { return 0.0 };
        let full = i64::from(rate).saturating_mul(TOKEN);
        let until_full = |bucket: &Bucket| {
            let elapsed = now.saturating_duration_since(bucket.refilled_at);
            refill_time(bucket.tokens.saturating_sub(full), rate).saturating_sub(elapsed)
        };
        // An empty bucket needs one second to fill.
        let longest = self.buckets.lock().young.values().map(until_full).max();
        ratio(longest.unwrap_or_default().as_millis(), 1_000)
    }

    /// Refills the key's bucket and passes it to `f`. Returns `None` if the limit is disabled.
    fn with_bucket<T>(&self, key: K, now: Instant, f: impl FnOnce(&mut Bucket, u32) -> T) -> Option<T> {
        let rate = self.rate?;
        let full = i64::from(rate).saturating_mul(TOKEN);
        let fresh = Bucket {
            tokens: full,
            refilled_at: now,
        };
        let mut buckets = self.buckets.lock();
        let bucket = buckets.entry(key, fresh);
        let elapsed_ns = now.saturating_duration_since(bucket.refilled_at).as_nanos();
        let refill = i64::try_from(elapsed_ns)
            .unwrap_or(i64::MAX)
            .saturating_mul(rate.into());
        bucket.tokens = bucket.tokens.saturating_add(refill).min(full);
        bucket.refilled_at = bucket.refilled_at.max(now);
        Some(f(bucket, rate))
    }
}

/// Returns the error for an exceeded rate limit. `subject` describes the limited requests.
pub fn rate_limited(limit: &str, subject: &str, wait: Duration) -> RpcError {
    let reason = format!("rate limit exceeded for {subject} (the limit `{limit}`)");
    RpcError::new(Code::RateLimited, reason).retry_after_ms(retry_after_ms(wait))
}

/// Converts a wait to milliseconds, rounding up so that a retry is never early.
pub fn retry_after_ms(wait: Duration) -> u64 {
    let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    millis.saturating_add(1)
}

/// Returns the time that a negative balance needs to refill to zero.
fn refill_time(tokens: i64, rate: u32) -> Duration {
    let missing = tokens.min(0).unsigned_abs();
    Duration::from_nanos(missing.div_ceil(u64::from(rate)))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::RateLimiter;

    #[test]
    fn bucket_allows_one_second_of_tokens() {
        let start = Instant::now();
        let limit = RateLimiter::new(10);
        for _ in 0..10 {
            assert_eq!(limit.take("a", start), Ok(()));
        }
        assert_eq!(limit.take("a", start), Err(Duration::from_millis(100)));
        assert_eq!(limit.take("b", start), Ok(()), "another key has its own bucket");
        assert_eq!(limit.used_ratio(start + Duration::from_millis(250)), 0.75);
        let later = start + Duration::from_millis(99);
        assert_eq!(limit.take("a", later), Err(Duration::from_millis(1)));
        assert_eq!(limit.take("a", start + Duration::from_millis(100)), Ok(()));
        assert_eq!(
            limit.take("a", start + Duration::from_millis(100)),
            Err(Duration::from_millis(100))
        );
        // An idle bucket does not fill beyond its capacity.
        let much_later = start + Duration::from_secs(3600);
        let passed = (0..20).filter(|_| limit.take("a", much_later).is_ok()).count();
        assert_eq!(passed, 10);
    }

    #[test]
    fn reservations_follow_rate_and_wait_at_most_one_second() {
        let start = Instant::now();
        let limit = RateLimiter::new(10);
        let delays: Vec<u128> = (0..30).map(|_| limit.reserve("a", start).as_millis()).collect();
        assert!(delays[..10].iter().all(|wait| *wait == 0), "{delays:?}");
        let waits: Vec<u128> = (1..=10).map(|position| position * 100).collect();
        assert_eq!(delays[10..20], waits);
        assert!(delays[20..].iter().all(|wait| *wait == 1_000), "{delays:?}");
        assert_eq!(
            limit.reserve("b", start),
            Duration::ZERO,
            "another key has its own bucket"
        );
        assert_eq!(limit.reserve("a", start + Duration::from_secs(2)), Duration::ZERO);
    }

    #[test]
    fn earlier_time_adds_no_tokens() {
        let start = Instant::now() + Duration::from_secs(10);
        let limit = RateLimiter::new(1);
        assert_eq!(limit.take("a", start), Ok(()));
        assert!(limit.take("a", start - Duration::from_secs(5)).is_err());
        assert!(limit.take("a", start).is_err());
    }

    #[test]
    fn zero_rate_disables_limit() {
        let now = Instant::now();
        let limit = RateLimiter::new(0);
        assert!((0..10_000).all(|_| limit.take("a", now).is_ok()));
    }

    #[test]
    fn key_flood_evicts_only_unused_keys() {
        let now = Instant::now();
        let limit = RateLimiter::new(1);
        limit.buckets.lock().keys_max = 100;
        assert_eq!(limit.take(0, now), Ok(()));
        for key in 1..10_000 {
            assert_eq!(limit.take(key, now), Ok(()));
            assert!(limit.take(0, now).is_err(), "a key in use keeps its bucket");
            let buckets = limit.buckets.lock();
            assert!(buckets.young.len() + buckets.old.len() <= 200);
        }
    }
}
