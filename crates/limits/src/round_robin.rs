//! A round-robin queue. An owner with many items delays only its own items.

use std::collections::{BTreeMap, VecDeque};

/// A set of FIFO queues, one per owner, that are served in rotation.
#[derive(Debug)]
pub struct RoundRobinQueue<K, T> {
    queues: BTreeMap<K, OwnerQueue<T>>,
    /// The owners that have queued items, in the order in which they will be served.
    rotation: VecDeque<K>,
    /// A logical clock, which counts the calls to `tick`.
    ticks: u64,
}

/// One owner's queue. It is retained for a while after it becomes empty, because the owner is
/// likely to return.
#[derive(Debug)]
struct OwnerQueue<T> {
    items: VecDeque<T>,
    /// The tick of the latest push.
    last_push: u64,
}

/// The minimum number of ticks after which an idle owner is forgotten.
const IDLE_TICKS: u64 = 256;

impl<K, T> Default for RoundRobinQueue<K, T> {
    fn default() -> Self {
        Self {
            queues: BTreeMap::new(),
            rotation: VecDeque::new(),
            ticks: 0,
        }
    }
}

impl<K: Ord + Clone, T> RoundRobinQueue<K, T> {
    /// Adds an item behind the owner's other items.
    pub fn push(&mut self, owner: K, item: T) {
        let ticks = self.ticks;
        let queue = self.queues.entry(owner.clone()).or_insert_with(|| OwnerQueue {
            items: VecDeque::new(),
            last_push: ticks,
        });
        queue.last_push = ticks;
        if queue.items.is_empty() {
            self.rotation.push_back(owner);
        }
        queue.items.push_back(item);
    }

    /// Returns whether no item is queued.
    pub fn is_empty(&self) -> bool {
        self.rotation.is_empty()
    }

    /// Returns the number of owners that have queued items.
    pub fn active_owners(&self) -> usize {
        self.rotation.len()
    }

    /// Returns the owners that have queued items or had some recently.
    pub fn owners(&self) -> impl Iterator<Item = &K> {
        self.queues.keys()
    }

    /// Returns the item that `pop` would remove.
    pub fn peek(&self) -> Option<&T> {
        self.queues.get(self.rotation.front()?)?.items.front()
    }

    /// Removes the oldest item of the next owner, and moves that owner to the end of the rotation.
    pub fn pop(&mut self) -> Option<T> {
        let owner = self.rotation.pop_front()?;
        let queue = self.queues.get_mut(&owner)?;
        let item = queue.items.pop_front();
        if !queue.items.is_empty() {
            self.rotation.push_back(owner);
        }
        item
    }

    /// Advances the logical clock and periodically forgets idle owners.
    pub fn tick(&mut self) {
        self.ticks = self.ticks.saturating_add(1);
        if self.ticks.is_multiple_of(IDLE_TICKS) {
            let cutoff = self.ticks.saturating_sub(IDLE_TICKS);
            self.queues
                .retain(|_, queue| !queue.items.is_empty() || queue.last_push >= cutoff);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{IDLE_TICKS, RoundRobinQueue};

    #[test]
    fn backlog_of_one_owner_does_not_delay_another() {
        let mut queue = RoundRobinQueue::default();
        for number in 0..1_000 {
            queue.push("acme", number);
        }
        queue.push("globex", 1_000);
        queue.push("globex", 1_001);
        let first: Vec<_> = (0..5).filter_map(|_| queue.pop()).collect();
        assert_eq!(first, [0, 1_000, 1, 1_001, 2]);
        let rest: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(rest, (3..1_000).collect::<Vec<_>>());
        queue.push("acme", 7);
        assert_eq!((queue.pop(), queue.pop()), (Some(7), None));
    }

    #[test]
    fn idle_owner_is_forgotten() {
        let mut queue = RoundRobinQueue::default();
        queue.push("acme", 1);
        queue.push("globex", 2);
        assert_eq!(
            (queue.pop(), queue.active_owners(), queue.owners().count()),
            (Some(1), 1, 2)
        );
        (0..2 * IDLE_TICKS).for_each(|_| queue.tick());
        assert_eq!(
            (queue.active_owners(), queue.owners().count()),
            (1, 1),
            "an owner with a queued item is retained"
        );
        assert_eq!(queue.pop(), Some(2));
        (0..IDLE_TICKS).for_each(|_| queue.tick());
        assert_eq!(queue.owners().count(), 0);
    }
}
