//! How often someone may ask: token buckets, one a key; and what was found to be so lately. Both in maps that never grow past
//! a bound.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use wire::{Code, RpcError};

/// Keys that are remembered at once, twice over: some megabytes. Older ones begin anew with a full bucket.
const KEYS_MAX: usize = 65_536;

/// Token buckets of one rate: a second's worth of tokens, refilled evenly.
#[derive(Debug)]
pub struct RateLimiter<K> {
    /// Tokens a second; none switches the limit off.
    rate: Option<u32>,
    keys_max: usize,
    buckets: Mutex<Generations<K, Bucket>>,
}

/// Keys of which something was found that stays so.
#[derive(Debug)]
pub struct BoundedSet<K>(Mutex<Generations<K, ()>>);

impl<K: Hash + Eq> BoundedSet<K> {
    pub fn contains(&self, key: &K) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.young.contains_key(key) || known.old.contains_key(key)
    }

    pub fn insert(&self, key: K) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.entry(key, KEYS_MAX, ());
    }
}

impl<K> Default for BoundedSet<K> {
    fn default() -> Self {
        Self(Mutex::new(Generations::default()))
    }
}

/// Two maps: when the young one is full it becomes the old one, and what was old and unused is forgotten.
#[derive(Debug)]
struct Generations<K, V> {
    young: HashMap<K, V>,
    old: HashMap<K, V>,
}

impl<K, V> Default for Generations<K, V> {
    fn default() -> Self {
        Self {
            young: HashMap::new(),
            old: HashMap::new(),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    /// In billionths of a token; below zero where `turn` or `spend` gave out what is not there yet.
    tokens: i64,
    filled: Instant,
}

const TOKEN: i64 = 1_000_000_000;

impl<K: Hash + Eq> RateLimiter<K> {
    /// Takes tokens a second; 0 is no limit.
    pub fn new(per_second: u32) -> Self {
        Self::bounded(per_second, KEYS_MAX)
    }

    fn bounded(per_second: u32, keys_max: usize) -> Self {
        Self {
            rate: (per_second > 0).then_some(per_second),
            keys_max,
            buckets: Mutex::new(Generations::default()),
        }
    }

    /// Takes one token, or says after how long there will be one.
    pub fn take(&self, key: K, now: Instant) -> Result<(), Duration> {
        self.with_bucket(key, now, |bucket, rate| {
            let left = bucket.tokens.saturating_sub(TOKEN);
            if left < 0 {
                return Err(until_there(left, rate));
            }
            bucket.tokens = left;
            Ok(())
        })
        .unwrap_or(Ok(()))
    }

    /// Takes one token as soon as there is one.
    pub async fn wait(&self, key: K)
    where
        K: Clone,
    {
        while let Err(wait) = self.take(key.clone(), Instant::now()) {
            tokio::time::sleep(wait).await;
        }
    }

    /// Takes one token, and says after how long it is there: whoever waits so long keeps to the rate. Nobody is told to
    /// wait for more than a second.
    pub fn reserve(&self, key: K, now: Instant) -> Duration {
        self.with_bucket(key, now, |bucket, rate| {
            let least = i64::from(rate).saturating_mul(-TOKEN);
            bucket.tokens = bucket.tokens.saturating_sub(TOKEN).max(least);
            until_there(bucket.tokens, rate)
        })
        .unwrap_or_default()
    }

    /// How long it takes until all that was spent beyond the bucket has come in again.
    pub fn debt(&self, key: K, now: Instant) -> Duration {
        let owed = self.with_bucket(key, now, |bucket, rate| until_there(bucket.tokens, rate));
        owed.unwrap_or_default()
    }

    /// Takes so many tokens, whether they are there or not.
    pub fn spend(&self, key: K, tokens: usize, now: Instant) {
        let spent = i64::try_from(tokens).unwrap_or(i64::MAX).saturating_mul(TOKEN);
        self.with_bucket(key, now, |bucket, _| {
            bucket.tokens = bucket.tokens.saturating_sub(spent)
        });
    }

    /// Hands out the key's bucket, filled up to now. None where there is no limit.
    fn with_bucket<T>(&self, key: K, now: Instant, f: impl FnOnce(&mut Bucket, u32) -> T) -> Option<T> {
        let rate = self.rate?;
        let full = i64::from(rate).saturating_mul(TOKEN);
        let fresh = Bucket {
            tokens: full,
            filled: now,
        };
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let bucket = buckets.entry(key, self.keys_max, fresh);
        let since = now.saturating_duration_since(bucket.filled).as_nanos();
        let since = i64::try_from(since).unwrap_or(i64::MAX);
        bucket.tokens = bucket
            .tokens
            .saturating_add(since.saturating_mul(i64::from(rate)))
            .min(full);
        bucket.filled = bucket.filled.max(now);
        Some(f(bucket, rate))
    }

    /// Keys that are remembered now.
    #[cfg(test)]
    fn keys(&self) -> usize {
        let buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        buckets.young.len() + buckets.old.len()
    }
}

/// What is said to whoever has reached a limit.
pub fn rate_limited(name: &str, wait: Duration) -> RpcError {
    let reason = format!("too often: the limit of {name} is reached");
    RpcError::new(Code::RateLimited, reason).retry_after_ms(retry_after_ms(wait))
}

/// The milliseconds after which a wait is over.
pub fn retry_after_ms(wait: Duration) -> u64 {
    let whole = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX);
    whole.saturating_add(1)
}

/// After how long a bucket that lacks tokens has none too few.
fn until_there(tokens: i64, rate: u32) -> Duration {
    let missing = tokens.min(0).unsigned_abs();
    Duration::from_nanos(missing.div_ceil(u64::from(rate)))
}

impl<K: Hash + Eq, V> Generations<K, V> {
    fn entry(&mut self, key: K, keys_max: usize, fresh: V) -> &mut V {
        if self.young.len() >= keys_max && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        let known = self.old.remove(&key);
        self.young.entry(key).or_insert(known.unwrap_or(fresh))
    }
}

#[cfg(test)]
mod tests {
    use super::RateLimiter;
    use std::time::{Duration, Instant};

    #[test]
    fn a_second_holds_the_rate_and_no_more() {
        let start = Instant::now();
        let limit = RateLimiter::new(10);
        for _ in 0..10 {
            assert_eq!(limit.take("a", start), Ok(()));
        }
        assert_eq!(limit.take("a", start), Err(Duration::from_millis(100)));
        assert_eq!(limit.take("b", start), Ok(()), "another key has its own bucket");
        let later = start + Duration::from_millis(99);
        assert_eq!(limit.take("a", later), Err(Duration::from_millis(1)));
        assert_eq!(limit.take("a", start + Duration::from_millis(100)), Ok(()));
        assert_eq!(
            limit.take("a", start + Duration::from_millis(100)),
            Err(Duration::from_millis(100))
        );
        // However long it was idle, a bucket is never more than full.
        let much_later = start + Duration::from_secs(3600);
        let passed = (0..20).filter(|_| limit.take("a", much_later).is_ok()).count();
        assert_eq!(passed, 10);
    }

    #[test]
    fn turns_keep_to_the_rate_and_wait_for_a_second_at_most() {
        let start = Instant::now();
        let limit = RateLimiter::new(10);
        let turns: Vec<u128> = (0..30).map(|_| limit.reserve("a", start).as_millis()).collect();
        assert!(turns[..10].iter().all(|wait| *wait == 0), "{turns:?}");
        let waits: Vec<u128> = (1..=10).map(|place| place * 100).collect();
        assert_eq!(turns[10..20], waits);
        assert!(turns[20..].iter().all(|wait| *wait == 1_000), "{turns:?}");
        assert_eq!(
            limit.reserve("b", start),
            Duration::ZERO,
            "another key has its own bucket"
        );
        assert_eq!(limit.reserve("a", start + Duration::from_secs(2)), Duration::ZERO);
    }

    #[test]
    fn a_clock_that_goes_back_gives_nothing() {
        let start = Instant::now() + Duration::from_secs(10);
        let limit = RateLimiter::new(1);
        assert_eq!(limit.take("a", start), Ok(()));
        assert!(limit.take("a", start - Duration::from_secs(5)).is_err());
        assert!(limit.take("a", start).is_err());
    }

    #[test]
    fn zero_is_no_limit() {
        let now = Instant::now();
        let limit = RateLimiter::new(0);
        assert!((0..10_000).all(|_| limit.take("a", now).is_ok()));
    }

    #[test]
    fn a_flood_of_keys_pushes_out_only_those_that_are_not_used() {
        let now = Instant::now();
        let limit = RateLimiter::bounded(1, 100);
        assert_eq!(limit.take(0, now), Ok(()));
        for key in 1..10_000 {
            assert_eq!(limit.take(key, now), Ok(()));
            assert!(limit.take(0, now).is_err(), "a key in use keeps its bucket");
            assert!(limit.keys() <= 200);
        }
    }
}
