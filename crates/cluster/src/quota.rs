//! Room that many share: places of connections, calls under way and in the leader's queue, bytes that are still coming in.
//!
//! Whoever asks may have as much as is left for everybody else, an organization twice that: alone, one identity fills half
//! of a room and one organization two thirds; the more there are who want much, the less each of them has, and whoever
//! comes next finds room. Fixed shares would keep places empty that an honest fleet under one certificate needs.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

/// What one identity, and one organization with all of its identities, may have of what is left.
const IDENTITY_TIMES: usize = 1;
const ORGANIZATION_TIMES: usize = 2;
/// Whoever waits looks again so often: somebody else may have been told of the place that was left.
const AGAIN: Duration = Duration::from_millis(50);

/// A room of so many places or bytes.
#[derive(Debug)]
pub struct QuotaPool {
    most: usize,
    taken: Mutex<Usage>,
    /// Tells one who waits that something was given back.
    left: Notify,
}

#[derive(Debug, Default)]
struct Usage {
    all: usize,
    /// By organization and by identity; what has nothing is not there.
    shares: HashMap<Arc<str>, usize>,
}

/// Part of a room, until it is dropped.
#[derive(Debug)]
pub struct Permit {
    room: Arc<QuotaPool>,
    who: QuotaKey,
    amount: usize,
}

/// Whose share something is taken from.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct QuotaKey {
    /// None of cluster-wide roles and nodes: they are few, and answer for themselves.
    organization: Option<Arc<str>>,
    identity: Arc<str>,
}

impl QuotaKey {
    pub fn new(organization: Option<&str>, identity: &str) -> Self {
        Self {
            organization: organization.map(|organization| format!("org/{organization}").into()),
            identity: identity.into(),
        }
    }

    /// The identity's.
    pub fn name(&self) -> Arc<str> {
        Arc::clone(&self.identity)
    }

    /// The identity's, then its organization's.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        [&self.identity].into_iter().chain(&self.organization)
    }
}

impl QuotaPool {
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self {
            most,
            taken: Mutex::default(),
            left: Notify::new(),
        })
    }

    /// Takes a part; none where the room, or the share of whoever asks, has no such part left. Who has nothing yet gets
    /// what there is.
    pub fn take(self: &Arc<Self>, who: &QuotaKey, amount: usize) -> Option<Permit> {
        let mut taken = self.lock();
        let all = taken.all.saturating_add(amount);
        let left = self.most.checked_sub(all)?;
        let fits = |name: &Arc<str>, times: usize| {
            let held = taken.shares.get(name).copied().unwrap_or(0);
            held == 0 || held.saturating_add(amount) <= left.saturating_mul(times)
        };
        let organization = who.organization.as_ref();
        if !fits(&who.identity, IDENTITY_TIMES)
            || !organization.is_none_or(|organization| fits(organization, ORGANIZATION_TIMES))
        {
            return None;
        }
        taken.all = all;
        for name in who.names() {
            let share = taken.shares.entry(Arc::clone(name)).or_default();
            *share = share.saturating_add(amount);
        }
        drop(taken);
        Some(Permit {
            room: Arc::clone(self),
            who: who.clone(),
            amount,
        })
    }

    /// Takes a part as soon as there is one.
    pub async fn wait(self: &Arc<Self>, who: &QuotaKey, amount: usize) -> Permit {
        loop {
            if let Some(place) = self.take(who, amount) {
                return place;
            }
            let _left_or_late = tokio::time::timeout(AGAIN, self.left.notified()).await;
        }
    }

    /// Whether somebody has a part of it.
    pub fn has(&self, who: &QuotaKey) -> bool {
        self.lock().shares.contains_key(&who.identity)
    }

    /// How much of it is taken.
    pub fn taken(&self) -> usize {
        self.lock().all
    }

    fn lock(&self) -> MutexGuard<'_, Usage> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.room.lock();
        taken.all = taken.all.saturating_sub(self.amount);
        for name in self.who.names() {
            if let Some(share) = taken.shares.get_mut(name) {
                *share = share.saturating_sub(self.amount);
                if *share == 0 {
                    taken.shares.remove(name);
                }
            }
        }
        drop(taken);
        self.room.left.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::{QuotaKey, QuotaPool};

    fn who(organization: &str, identity: &str) -> QuotaKey {
        let named = (!organization.is_empty()).then_some(organization);
        QuotaKey::new(named, &format!("{organization}/{identity}"))
    }

    #[test]
    fn the_more_want_much_the_less_each_has() {
        let room = QuotaPool::new(120);
        let mut kept = Vec::new();
        let mut takes = |organization: &str, identity: &str| {
            let who = who(organization, identity);
            let got: Vec<_> = (0..120).map_while(|_| room.take(&who, 1)).collect();
            let count = got.len();
            kept.extend(got);
            count
        };
        assert_eq!(takes("acme", "a"), 60, "alone, an identity has half");
        assert_eq!(takes("acme", "b"), 20, "an organization has two thirds");
        assert_eq!(takes("acme", "c"), 0, "and no more, however many they are");
        assert_eq!(takes("globex", "a"), 20, "others have half of what is left");
        assert_eq!(takes("", "root"), 10);
        assert_eq!(takes("initech", "a"), 5);
        kept.clear();
        assert_eq!(room.lock().all, 0);
        assert!(room.lock().shares.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_waits_has_the_next_place() {
        let room = QuotaPool::new(2);
        let (greedy, next) = (who("acme", "a"), who("globex", "b"));
        let (first, second) = (room.wait(&greedy, 1).await, room.wait(&next, 1).await);
        let begun = tokio::time::Instant::now();
        let waiting = tokio::spawn({
            let (room, greedy) = (Arc::clone(&room), greedy.clone());
            async move { room.wait(&greedy, 1).await }
        });
        tokio::task::yield_now().await;
        drop(first);
        drop(waiting.await.unwrap());
        assert_eq!(begun.elapsed(), Duration::ZERO, "it was told");
        drop(second);
        assert_eq!(room.taken(), 0);
    }

    #[test]
    fn the_smallest_room_lets_one_in() {
        let room = QuotaPool::new(1);
        let place = room.take(&who("acme", "a"), 1);
        assert!(place.is_some() && room.take(&who("globex", "b"), 1).is_none());
        drop(place);
        assert!(room.take(&who("globex", "b"), 1).is_some());
    }
}
