//! Lines that are served in turn: who sends much waits behind itself, not others behind it.

use std::collections::{BTreeMap, VecDeque};

/// One line for each owner; within a line, first come is first served.
#[derive(Debug)]
pub(crate) struct RoundRobinQueue<K, T> {
    lines: BTreeMap<K, Line<T>>,
    /// Owners of lines in which something waits, the next one first.
    turns: VecDeque<K>,
    /// Counts what was called `aged`.
    age: u64,
}

/// A line stays a while after its last item was taken: whoever had one is likely to come again.
#[derive(Debug)]
struct Line<T> {
    items: VecDeque<T>,
    last: u64,
}

/// How often `aged` is called before an owner who does not come again is forgotten.
const AGES: u64 = 256;

impl<K: Ord + Clone, T> RoundRobinQueue<K, T> {
    pub const fn new() -> Self {
        Self {
            lines: BTreeMap::new(),
            turns: VecDeque::new(),
            age: 0,
        }
    }

    pub fn push(&mut self, owner: K, item: T) {
        let age = self.age;
        let line = self.lines.entry(owner.clone()).or_insert_with(|| Line {
            items: VecDeque::new(),
            last: age,
        });
        line.last = age;
        if line.items.is_empty() {
            self.turns.push_back(owner);
        }
        line.items.push_back(item);
    }

    pub fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// How many have something here.
    pub fn waiting(&self) -> usize {
        self.turns.len()
    }

    /// Who has, or had lately.
    pub fn owners(&self) -> impl Iterator<Item = &K> {
        self.lines.keys()
    }

    /// What `pop` takes next.
    pub fn peek(&self) -> Option<&T> {
        self.lines.get(self.turns.front()?)?.items.front()
    }

    pub fn pop(&mut self) -> Option<T> {
        let owner = self.turns.pop_front()?;
        let line = self.lines.get_mut(&owner)?;
        let item = line.items.pop_front();
        if !line.items.is_empty() {
            self.turns.push_back(owner);
        }
        item
    }

    /// Forgets, in time, who does not come again.
    pub fn aged(&mut self) {
        self.age = self.age.saturating_add(1);
        if self.age.is_multiple_of(AGES) {
            let before = self.age.saturating_sub(AGES);
            self.lines
                .retain(|_, line| !line.items.is_empty() || line.last >= before);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{AGES, RoundRobinQueue};

    #[test]
    fn one_call_does_not_wait_behind_a_thousand_of_somebody_else() {
        let mut fair = RoundRobinQueue::new();
        for number in 0..1_000 {
            fair.push("acme", number);
        }
        fair.push("globex", 1_000);
        fair.push("globex", 1_001);
        let first: Vec<_> = (0..5).filter_map(|_| fair.pop()).collect();
        assert_eq!(first, [0, 1_000, 1, 1_001, 2]);
        let rest: Vec<_> = std::iter::from_fn(|| fair.pop()).collect();
        assert_eq!(rest, (3..1_000).collect::<Vec<_>>());
        fair.push("acme", 7);
        assert_eq!((fair.pop(), fair.pop()), (Some(7), None));
    }

    #[test]
    fn who_does_not_come_again_is_forgotten() {
        let mut fair = RoundRobinQueue::new();
        fair.push("acme", 1);
        fair.push("globex", 2);
        assert_eq!(
            (fair.pop(), fair.waiting(), fair.owners().count()),
            (Some(1), 1, 2)
        );
        (0..2 * AGES).for_each(|_| fair.aged());
        assert_eq!((fair.waiting(), fair.owners().count()), (1, 1), "one still waits");
        assert_eq!(fair.pop(), Some(2));
        (0..AGES).for_each(|_| fair.aged());
        assert_eq!(fair.owners().count(), 0);
    }
}
