//! Fair sharing of a limited resource, such as connections, in-flight calls, queue capacity or
//! request buffers.
//!
//! The more of a pool a client uses, the more it must leave free for others. A light client leaves
//! only as much as it uses. An identity that is alone can take seven eighths of the pool, and an
//! organization nine tenths. As the pool fills, the heaviest client is therefore refused first,
//! competing clients converge on equal shares, and there is room for a new one. Network switches
//! share their buffers in a similar way (dynamic thresholds).

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use foldhash::HashMap;
use haltgate_protocol::RpcError;
use parking_lot::Mutex;

/// A fixed amount of a resource that identities and organizations share.
#[derive(Debug)]
pub struct QuotaPool {
    /// The name of the limit in errors and metrics.
    name: &'static str,
    capacity: usize,
    refusals: AtomicU64,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    /// The usage of each organization and identity. Keys with no usage are removed.
    shares: HashMap<Arc<str>, usize>,
    /// The same for the keys that [`QuotaKey::reserved`] returns.
    reserved_shares: HashMap<Arc<str>, usize>,
}

impl Usage {
    fn shares_of(&mut self, key: &QuotaKey) -> &mut HashMap<Arc<str>, usize> {
        match key.is_reserved {
            true => &mut self.reserved_shares,
            false => &mut self.shares,
        }
    }

    /// Returns the usage of the key's identity and that of its organization.
    fn of(&mut self, key: &QuotaKey) -> [usize; 2] {
        let shares = self.shares_of(key);
        let names = [Some(&key.identity), key.organization.as_ref()];
        names.map(|name| name.and_then(|name| shares.get(name)).copied().unwrap_or(0))
    }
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
    is_reserved: bool,
}

impl QuotaKey {
    /// Creates the key for an identity, which may belong to an organization.
    pub fn new(organization: Option<&str>, identity: &str) -> Self {
        Self {
            organization: organization.map(|organization| ["org/", organization].concat().into()),
            identity: identity.into(),
            is_reserved: false,
        }
    }

    /// Returns the key of an unauthenticated client: its IPv4 address or its IPv6 /64 prefix. A client
    /// usually controls a whole /64, so individual IPv6 addresses would let it evade the quota.
    pub fn for_address(address: IpAddr) -> Self {
        let network = match address.to_canonical() {
            IpAddr::V6(v6) => Ipv6Addr::from(u128::from(v6) & !u128::from(u64::MAX)).into(),
            v4 @ IpAddr::V4(_) => v4,
        };
        Self::new(None, &network.to_string())
    }

    /// Returns the key for a second share of the same identity and organization. Outcome reports
    /// and the requests of users count against it, so an organization's calls cannot block them.
    #[must_use]
    pub fn reserved(self) -> Self {
        Self {
            is_reserved: true,
            ..self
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
    pub fn new(name: &'static str, capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            name,
            refusals: AtomicU64::new(0),
            capacity,
            usage: Mutex::default(),
        })
    }

    /// Acquires `amount`, or returns `None` if that would exceed the pool's capacity or one of the
    /// key's shares. A share that is currently unused is limited only by the free capacity.
    pub fn try_acquire(self: &Arc<Self>, key: &QuotaKey, amount: usize) -> Option<Permit> {
        let mut usage = self.usage.lock();
        let total = usage.total.saturating_add(amount);
        // `free` is the capacity that would remain after this acquisition.
        let free = self.capacity.checked_sub(total)?;
        let grown = |used: usize| if used == 0 { 0 } else { used.saturating_add(amount) };
        if free < self.headroom(usage.of(key).map(grown)) {
            return None;
        }
        usage.total = total;
        for name in key.names() {
            let share = usage.shares_of(key).entry(Arc::clone(name)).or_default();
            *share = share.saturating_add(amount);
        }
        drop(usage);
        Some(Permit {
            pool: Arc::clone(self),
            key: key.clone(),
            amount,
        })
    }

    /// Returns the capacity that an identity and its organization must leave free, given their usage.
    fn headroom(&self, [identity, organization]: [usize; 2]) -> usize {
        // The two terms add up to an eighth of the capacity when seven eighths are used.
        let for_heavy = |used: usize| (self.capacity / 16).saturating_add(used / 14);
        // An organization leaves less, so one identity cannot block the organization's other ones.
        let for_organization = for_heavy(organization).saturating_mul(3) / 4;
        let for_organization = organization.div_ceil(2).min(for_organization.max(1));
        identity.min(for_heavy(identity).max(1)).max(for_organization)
    }

    /// Counts a request that is refused because it did not fit, and returns its error.
    pub fn refusal(&self) -> RpcError {
        self.count_refusal();
        let detail = "this identity or organization has used up its share on this node; retry later or on another node";
        RpcError::limit_reached(self.name, detail)
    }

    /// Counts a refusal for which no error can be sent.
    pub fn count_refusal(&self) {
        self.refusals.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of refusals since the previous call.
    pub fn take_refusals(&self) -> u64 {
        self.refusals.swap(0, Ordering::Relaxed)
    }

    /// Returns the name of the limit.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the total amount that the pool has.
    pub const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns whether the key's identity currently holds a permit.
    pub fn is_used_by(&self, key: &QuotaKey) -> bool {
        self.usage.lock().shares_of(key).contains_key(&key.identity)
    }

    /// Returns the total amount in use.
    pub fn used(&self) -> usize {
        self.usage.lock().total
    }
}

impl Permit {
    /// Returns whether the holder is the heaviest client and exceeds its share, which happens when
    /// lighter clients arrive later. The holder of a long-lived resource should then release it.
    pub fn should_yield(&self) -> bool {
        let mut usage = self.pool.usage.lock();
        let [identity, organization] = usage.of(&self.key);
        let used = identity.max(organization);
        used > self.amount
            && self.pool.capacity.saturating_sub(usage.total) < self.pool.headroom([identity, organization])
            && usage.shares_of(&self.key).values().all(|other| *other <= used)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.pool.usage.lock();
        usage.total = usage.total.saturating_sub(self.amount);
        for name in self.key.names() {
            if let Some(share) = usage.shares_of(&self.key).get_mut(name) {
                *share = share.saturating_sub(self.amount);
                if *share == 0 {
                    usage.shares_of(&self.key).remove(name);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{QuotaKey, QuotaPool};

    fn key(organization: &str, identity: &str) -> QuotaKey {
        let named = (!organization.is_empty()).then_some(organization);
        QuotaKey::new(named, &format!("{organization}/{identity}"))
    }

    #[test]
    fn shares_shrink_as_tenants_compete() {
        let pool = QuotaPool::new("test", 1_024);
        let mut permits = Vec::new();
        let mut acquire_all = |organization: &str, identity: &str| {
            let key = key(organization, identity);
            let acquired: Vec<_> = (0..1_024).map_while(|_| pool.try_acquire(&key, 1)).collect();
            let count = acquired.len();
            permits.extend(acquired);
            count
        };
        assert_eq!(
            acquire_all("acme", "a"),
            896,
            "a single identity gets seven eighths"
        );
        assert_eq!(acquire_all("acme", "b"), 31, "an organization gets nine tenths");
        assert_eq!(
            acquire_all("acme", "c"),
            0,
            "more identities do not increase an organization's share"
        );
        assert_eq!(
            acquire_all("globex", "a"),
            48,
            "another organization gets half of the remainder"
        );
        assert_eq!(acquire_all("", "root"), 24);
        assert_eq!(acquire_all("initech", "a"), 12);
        permits.clear();
        assert_eq!(pool.usage.lock().total, 0);
        assert!(pool.usage.lock().shares.is_empty());
    }

    #[test]
    fn released_capacity_goes_to_lighter_tenants_and_reports_first() {
        let pool = QuotaPool::new("test", 1_024);
        let fill = |key: &QuotaKey| Vec::from_iter(std::iter::from_fn(|| pool.try_acquire(key, 1)));
        let (heavy, light) = (key("acme", "a"), key("globex", "a"));
        let (mut calls, _others) = (fill(&heavy), fill(&light));
        calls.truncate(calls.len() - 32);
        assert!(fill(&heavy).is_empty());
        assert!(fill(&light).len() >= 16);
        assert!(fill(&heavy.reserved()).len() >= 32);
    }

    #[test]
    fn pool_of_one_grants_one_permit() {
        let pool = QuotaPool::new("test", 1);
        let permit = pool.try_acquire(&key("acme", "a"), 1);
        assert!(permit.is_some() && pool.try_acquire(&key("globex", "b"), 1).is_none());
        drop(permit);
        assert!(pool.try_acquire(&key("globex", "b"), 1).is_some());
    }
}
