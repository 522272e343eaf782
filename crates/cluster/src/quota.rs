//! Fair sharing of a limited resource, such as connections, in-flight calls, queue capacity or
//! request buffers.
//!
//! The limit of each client depends on how much of the pool is still free. An identity may use at
//! most as much as remains free, and an organization twice as much. In an otherwise empty pool, one
//! identity can therefore take half of the capacity, and one organization two thirds. The limits
//! shrink as more clients compete, so some capacity is always left for a new client. Network
//! switches share their buffers in the same way (dynamic thresholds).
//!
//! Fixed limits would be too low for a large fleet of agents that shares one identity, even while
//! most of the pool is unused.

use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// An identity may use this multiple of the free capacity.
const IDENTITY_FACTOR: usize = 1;
/// All identities of an organization together may use this multiple of the free capacity.
const ORGANIZATION_FACTOR: usize = 2;
/// How often a waiting caller retries. A notification wakes only one caller, which may not be the
/// one that can use the released capacity.
const ACQUIRE_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A fixed amount of a resource that identities and organizations share.
#[derive(Debug)]
pub struct QuotaPool {
    capacity: usize,
    usage: Mutex<Usage>,
    /// Wakes one waiting caller when a permit is dropped.
    released: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    /// The usage of each organization and identity. Keys with no usage are removed.
    shares: HashMap<Arc<str>, usize>,
}

/// An amount acquired from a [`QuotaPool`]. Dropping the permit returns it to the pool.
#[derive(Debug)]
pub struct Permit {
    pool: Arc<QuotaPool>,
    key: QuotaKey,
    amount: usize,
}

/// The identity and organization whose shares a permit counts against.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct QuotaKey {
    /// `None` for nodes and cluster-wide roles, which are few and are limited only individually.
    organization: Option<Arc<str>>,
    identity: Arc<str>,
}

impl QuotaKey {
    /// Creates the key for an identity, which may belong to an organization.
    pub fn new(organization: Option<&str>, identity: &str) -> Self {
        Self {
            organization: organization.map(|organization| ["org/", organization].concat().into()),
            identity: identity.into(),
        }
    }

    /// Returns the name of the identity's share.
    pub fn name(&self) -> Arc<str> {
        Arc::clone(&self.identity)
    }

    /// Returns the name of the identity's share, followed by the organization's if there is one.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        [&self.identity].into_iter().chain(&self.organization)
    }
}

impl QuotaPool {
    /// Creates a pool with the given capacity, in any unit.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity,
            usage: Mutex::default(),
            released: Notify::new(),
        })
    }

    /// Acquires `amount`, or returns `None` if that would exceed the pool's capacity or one of the
    /// key's shares. A share that is currently unused is limited only by the free capacity.
    pub fn try_acquire(self: &Arc<Self>, key: &QuotaKey, amount: usize) -> Option<Permit> {
        let mut usage = self.usage.lock();
        let total = usage.total.saturating_add(amount);
        // `free` is the capacity that would remain after this acquisition.
        let free = self.capacity.checked_sub(total)?;
        let fits = |name: &Arc<str>, factor: usize| {
            let used = usage.shares.get(name).copied().unwrap_or(0);
            used == 0 || used.saturating_add(amount) <= free.saturating_mul(factor)
        };
        let organization = key.organization.as_ref();
        if !fits(&key.identity, IDENTITY_FACTOR)
            || !organization.is_none_or(|organization| fits(organization, ORGANIZATION_FACTOR))
        {
            return None;
        }
        usage.total = total;
        for name in key.names() {
            let share = usage.shares.entry(Arc::clone(name)).or_default();
            *share = share.saturating_add(amount);
        }
        drop(usage);
        Some(Permit {
            pool: Arc::clone(self),
            key: key.clone(),
            amount,
        })
    }

    /// Waits until `amount` is available to the key and acquires it.
    pub async fn acquire(self: &Arc<Self>, key: &QuotaKey, amount: usize) -> Permit {
        loop {
            if let Some(permit) = self.try_acquire(key, amount) {
                return permit;
            }
            let _notified = tokio::time::timeout(ACQUIRE_RETRY_INTERVAL, self.released.notified()).await;
        }
    }

    /// Returns whether the key's identity currently holds a permit.
    pub fn is_used_by(&self, key: &QuotaKey) -> bool {
        self.usage.lock().shares.contains_key(&key.identity)
    }

    /// Returns the total amount in use.
    pub fn used(&self) -> usize {
        self.usage.lock().total
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.pool.usage.lock();
        usage.total = usage.total.saturating_sub(self.amount);
        for name in self.key.names() {
            if let Some(share) = usage.shares.get_mut(name) {
                *share = share.saturating_sub(self.amount);
                if *share == 0 {
                    usage.shares.remove(name);
                }
            }
        }
        drop(usage);
        self.pool.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{QuotaKey, QuotaPool};

    fn key(organization: &str, identity: &str) -> QuotaKey {
        let named = (!organization.is_empty()).then_some(organization);
        QuotaKey::new(named, &format!("{organization}/{identity}"))
    }

    #[test]
    fn shares_shrink_as_tenants_compete() {
        let pool = QuotaPool::new(120);
        let mut permits = Vec::new();
        let mut acquire_all = |organization: &str, identity: &str| {
            let key = key(organization, identity);
            let acquired: Vec<_> = (0..120).map_while(|_| pool.try_acquire(&key, 1)).collect();
            let count = acquired.len();
            permits.extend(acquired);
            count
        };
        assert_eq!(acquire_all("acme", "a"), 60, "a single identity gets half");
        assert_eq!(acquire_all("acme", "b"), 20, "an organization gets two thirds");
        assert_eq!(
            acquire_all("acme", "c"),
            0,
            "more identities do not increase an organization's share"
        );
        assert_eq!(
            acquire_all("globex", "a"),
            20,
            "another organization gets half of the remainder"
        );
        assert_eq!(acquire_all("", "root"), 10);
        assert_eq!(acquire_all("initech", "a"), 5);
        permits.clear();
        assert_eq!(pool.usage.lock().total, 0);
        assert!(pool.usage.lock().shares.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_acquires_released_capacity_immediately() {
        let pool = QuotaPool::new(2);
        let (greedy, next) = (key("acme", "a"), key("globex", "b"));
        let (first, second) = (pool.acquire(&greedy, 1).await, pool.acquire(&next, 1).await);
        let started = tokio::time::Instant::now();
        let waiting = tokio::spawn({
            let (pool, greedy) = (Arc::clone(&pool), greedy.clone());
            async move { pool.acquire(&greedy, 1).await }
        });
        tokio::task::yield_now().await;
        drop(first);
        drop(waiting.await.unwrap());
        assert_eq!(
            started.elapsed(),
            Duration::ZERO,
            "the waiter is woken without polling"
        );
        drop(second);
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn pool_of_one_grants_one_permit() {
        let pool = QuotaPool::new(1);
        let permit = pool.try_acquire(&key("acme", "a"), 1);
        assert!(permit.is_some() && pool.try_acquire(&key("globex", "b"), 1).is_none());
        drop(permit);
        assert!(pool.try_acquire(&key("globex", "b"), 1).is_some());
    }
}
