//! Shares the connections that a node can keep open among organizations.
//!
//! All client ports use one table, because they use the same file descriptors. A connection counts
//! for its identity and organization as soon as they are known: after the TLS handshake if the
//! client has a certificate, and otherwise with its first authenticated request. The source address
//! then no longer matters, so a fleet and its operator can be behind the same gateway.
//!
//! Until it is counted, a connection is *provisional*. So is one whose organization has used up its
//! share, because it may carry a halt or a report, and otherwise needs an error response. Some room
//! is always kept for provisional connections, and a new one evicts an old one, so idle connections
//! cannot keep anyone out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use haltgate_limits::{Permit, QuotaPool};
use haltgate_protocol::RpcError;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Notify;

use crate::identity::caller::Caller;
use crate::limits::pools::Pools;

/// The file descriptors that are not available for client connections. About 1,600 are for the
/// databases, 512 for the handshakes on each of three ports, and the rest for peers and probes.
const OTHER_FILES: usize = 3_584;
/// The connections on the peer port. Each other node needs only a few.
const PEER_CONNECTIONS: usize = 256;
/// This many connections may be provisional even if that is more than a quarter of the table.
const PROVISIONAL_MIN: usize = 512;
/// Networks are compared in steps of this many provisional connections. Otherwise, a flood from
/// many addresses would immediately evict a client that has opened two connections.
const EVICTION_STEP: usize = 16;
/// The retry delay after a refusal. Connections are long-lived, so room does not appear quickly.
const RETRY_AFTER_MS: u64 = 1_000;

/// The open connections of the client ports, or those of the peer port.
#[derive(Debug)]
pub struct ConnectionTable {
    max: usize,
    /// The part of `max` that is left for evicted connections that have not closed yet.
    margin: usize,
    /// Agents, sidecars, proxies, and members, of whom there can be as many as agents.
    agents: Arc<QuotaPool>,
    /// The users who belong to an organization.
    users: Arc<QuotaPool>,
    /// Cluster-wide users and nodes.
    cluster: Arc<QuotaPool>,
    /// The number of [`OpenFile`] values.
    open: AtomicUsize,
    next_id: AtomicU64,
    provisional: Mutex<Provisional>,
}

impl ConnectionTable {
    /// Creates the table of the client ports.
    pub fn for_clients(max: usize, pools: &Pools) -> Arc<Self> {
        // Even a small table has room for the connections of a few browsers.
        let part = |divisor: usize| (max / divisor).max((max / 8).clamp(1, 16));
        let (provisional, users, cluster) = (part(16), part(64), part(128));
        let agents = max.saturating_sub(provisional + users + cluster);
        let shares = [agents, users, cluster].map(|capacity| pools.create("connections", capacity));
        Self::new(max, provisional / 2, shares)
    }

    /// Creates the table of the peer port, which has room only for nodes.
    pub fn for_peers() -> Arc<Self> {
        let shares = [0, 0, PEER_CONNECTIONS / 4 * 3].map(|capacity| QuotaPool::new("connections", capacity));
        Self::new(PEER_CONNECTIONS, PEER_CONNECTIONS / 8, shares)
    }

    fn new(max: usize, margin: usize, [agents, users, cluster]: [Arc<QuotaPool>; 3]) -> Arc<Self> {
        Arc::new(Self {
            max,
            margin,
            agents,
            users,
            cluster,
            open: AtomicUsize::new(0),
            next_id: AtomicU64::new(0),
            provisional: Mutex::default(),
        })
    }

    pub const fn capacity(&self) -> usize {
        self.max
    }

    /// Adds a connection, and counts it in `gauge` until it is closed. Returns `None` only if
    /// connections arrive faster than evicted ones close.
    pub fn open(self: &Arc<Self>, caller: &Caller, gauge: IntGauge) -> Option<ConnectionSlot> {
        let (file, open) = self.open_file();
        let pool = self.pool_of(caller);
        let permit = pool.and_then(|pool| pool.try_acquire(&caller.quota_key, 1));
        let mut provisional = self.provisional.lock();
        let is_crowded = open > self.max.saturating_sub(self.margin) && provisional.len >= self.margin;
        if is_crowded || provisional.len >= (self.max / 4).max(PROVISIONAL_MIN) {
            provisional.evict();
        }
        if open > self.max && (permit.is_none() || caller.is_agent()) {
            return None;
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (network, evicted) = (caller.quota_key.name(), Arc::<Notify>::default());
        if permit.is_none() {
            provisional.insert(&network, id, &evicted);
        }
        drop(provisional);
        gauge.inc();
        Some(ConnectionSlot {
            file,
            id,
            network,
            permit: Mutex::new(permit),
            evicted,
            gauge,
        })
    }

    /// Lends an unused file descriptor to a TLS handshake, unless the table is nearly full.
    pub fn lend_file(self: &Arc<Self>) -> Option<OpenFile> {
        let (file, open) = self.open_file();
        (open <= self.max / 8 * 7).then_some(file)
    }

    /// Counts a file descriptor, and also returns the new total.
    fn open_file(self: &Arc<Self>) -> (OpenFile, usize) {
        let before = self.open.fetch_add(1, Ordering::Relaxed);
        (OpenFile(Arc::clone(self)), before + 1)
    }

    /// Returns the pool of a caller, or `None` if the caller has no identity.
    fn pool_of(&self, caller: &Caller) -> Option<&Arc<QuotaPool>> {
        let identity = caller.identity.as_ref().ok()?;
        Some(match identity.organization() {
            _ if caller.is_agent() || identity.is_member() => &self.agents,
            Some(_) => &self.users,
            None => &self.cluster,
        })
    }
}

/// Returns how many client connections fit within a limit on open files. With a low limit, the
/// databases and the handshakes also use fewer files.
pub fn connections_within(files: usize) -> usize {
    files.saturating_sub(OTHER_FILES).max(files / 8).max(32)
}

/// Counts a file descriptor in a table until it is dropped.
#[derive(Debug)]
pub struct OpenFile(Arc<ConnectionTable>);

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The place of one connection in a [`ConnectionTable`].
#[derive(Debug)]
pub struct ConnectionSlot {
    file: OpenFile,
    id: u64,
    /// The source network, or the identity of the client certificate.
    network: Arc<str>,
    /// `None` while the connection is provisional.
    permit: Mutex<Option<Permit>>,
    evicted: Arc<Notify>,
    gauge: IntGauge,
}

impl ConnectionSlot {
    /// Counts a provisional connection for an authenticated caller.
    ///
    /// # Errors
    /// Fails if the caller's share is used up. The connection then stays provisional.
    pub fn assign(&self, caller: &Caller) -> Result<(), RpcError> {
        let (table, mut permit) = (&self.file.0, self.permit.lock());
        if permit.is_none()
            && let Some(pool) = table.pool_of(caller)
        {
            let refused = || pool.refusal().retry_after_ms(RETRY_AFTER_MS);
            *permit = Some(pool.try_acquire(&caller.quota_key, 1).ok_or_else(refused)?);
            table.provisional.lock().remove(&self.network, self.id);
        }
        Ok(())
    }

    /// Gives up the connection's place if its organization is the heaviest and others need the
    /// room. Returns whether it did, in which case the connection must close.
    pub fn shed(&self) -> bool {
        self.permit
            .lock()
            .take_if(|permit| permit.should_yield())
            .is_some()
    }

    /// Completes when a newer provisional connection has taken this one's place.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.gauge.dec();
        self.file.0.provisional.lock().remove(&self.network, self.id);
    }
}

/// The provisional connections.
#[derive(Debug, Default)]
struct Provisional {
    len: usize,
    /// The eviction signals of each network's connections, from the oldest to the newest.
    by_network: HashMap<Arc<str>, BTreeMap<u64, Arc<Notify>>>,
}

impl Provisional {
    fn insert(&mut self, network: &Arc<str>, id: u64, evicted: &Arc<Notify>) {
        let connections = self.by_network.entry(Arc::clone(network)).or_default();
        connections.insert(id, Arc::clone(evicted));
        self.len += 1;
    }

    /// Evicts the oldest connection of the network that has the most.
    fn evict(&mut self) {
        let candidates = self.by_network.iter().filter_map(|(network, connections)| {
            let oldest = *connections.keys().next()?;
            Some((connections.len() / EVICTION_STEP, Reverse(oldest), network))
        });
        let victim = candidates
            .max()
            .map(|(_, Reverse(id), network)| (Arc::clone(network), id));
        if let Some(evicted) = victim.and_then(|(network, id)| self.remove(&network, id)) {
            evicted.notify_one();
        }
    }

    fn remove(&mut self, network: &str, id: u64) -> Option<Arc<Notify>> {
        let connections = self.by_network.get_mut(network)?;
        let evicted = connections.remove(&id)?;
        self.len -= 1;
        if connections.is_empty() {
            self.by_network.remove(network);
        }
        Some(evicted)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::identity::caller::PresentedCredential;
    use haltgate_decision::identity::{Identity, IdentityError};

    fn caller(path: &str) -> Caller {
        let identity = Identity::from_uris("haltgate", [&*format!("spiffe://haltgate/{path}")].into_iter());
        Caller::new(
            identity.unwrap(),
            [192, 0, 2, 1].into(),
            PresentedCredential::Absent,
        )
    }

    fn open_from(table: &Arc<ConnectionTable>, host: u8) -> ConnectionSlot {
        let anonymous = Caller {
            identity: Err(IdentityError::Missing),
            quota_key: haltgate_limits::QuotaKey::for_address([192, 0, 2, host].into()),
            ..caller("node/1")
        };
        table
            .open(&anonymous, IntGauge::new("open", "open").unwrap())
            .unwrap()
    }

    /// Opens a connection from one fixed address, and authenticates it.
    fn connect(table: &Arc<ConnectionTable>, path: &str) -> Option<ConnectionSlot> {
        Some(open_from(table, 1)).filter(|slot| slot.assign(&caller(path)).is_ok())
    }

    fn fill(table: &Arc<ConnectionTable>, path: &str) -> Vec<ConnectionSlot> {
        std::iter::from_fn(|| connect(table, path)).collect()
    }

    #[test]
    fn greedy_tenant_cannot_exhaust_connections() {
        let table = ConnectionTable::for_clients(connections_within(20_000), &Pools::default());
        let greedy = ["agent/a", "sidecar/s", "auditor/a", "auditor/b", "admin/a"];
        let taken = greedy.map(|name| fill(&table, &format!("org/acme/{name}")));
        assert!(taken[0].len() > 13_000, "one key gets {}", taken[0].len());
        for next in [
            "org/globex/agent/a",
            "org/globex/operator/o",
            "cluster/operator/omar",
            "cluster/admin/root",
            "node/2",
        ] {
            assert!(connect(&table, next).is_some(), "{next}");
        }
    }

    #[test]
    fn heaviest_organization_is_shed_until_shares_are_equal() {
        let table = ConnectionTable::for_clients(1_024, &Pools::default());
        let small = connect(&table, "org/initech/agent/a").unwrap();
        let (mut acme, mut globex) = (fill(&table, "org/acme/agent/a"), Vec::new());
        assert!(
            !acme.iter().any(ConnectionSlot::shed),
            "nobody needs the room yet"
        );
        for _ in 0..50 {
            globex.extend(fill(&table, "org/globex/agent/a"));
            assert!(!small.shed() && !globex.iter().any(ConnectionSlot::shed));
            acme.retain(|slot| !slot.shed());
        }
        assert!(
            acme.len().abs_diff(globex.len()) < 32,
            "{} and {}",
            acme.len(),
            globex.len()
        );
    }

    #[test]
    fn idle_flood_evicts_only_its_own_provisional_connections() {
        let table = ConnectionTable::for_clients(256, &Pools::default());
        let is_evicted = |slot: &ConnectionSlot| slot.evicted().now_or_never().is_some();
        let (fleet, elsewhere) = (fill(&table, "org/acme/agent/a"), open_from(&table, 2));
        let mut flood = Vec::new();
        for _ in 0..1_000 {
            flood.push(open_from(&table, 1));
            flood.retain(|slot| !is_evicted(slot));
        }
        assert!(fleet.len() + flood.len() < 256);
        assert!(!is_evicted(&elsewhere) && !fleet.iter().any(is_evicted));
        assert!(connect(&table, "org/acme/operator/o").is_some());
    }
}
