//! Reads the audit entries that can cause notifications, once for all channels.
//!
//! Few entries are such events. If each channel decoded the whole log, tenants could multiply the
//! leader's work by adding channels.

use std::collections::BTreeMap;
use std::sync::Arc;

use haltgate_audit::Entry;
use haltgate_cluster::Node;
use haltgate_store::StoreError;
use parking_lot::Mutex;

use crate::{config, message};

/// The number of audit entries that are read at a time.
const PAGE_SIZE: u16 = 1_000;
/// The number of cached entries above which the oldest pages are dropped.
const CACHED_MAX: usize = 16_384;
/// A channel that is more than this many entries behind has a backlog.
const BACKLOG_MIN: u64 = 20_000;

/// The events in a range of the log. It always ends with the last entry of the range, even if that
/// is not an event.
pub type Page = Vec<Arc<Entry>>;

#[derive(Debug, Default)]
pub struct EventLog {
    cache: Mutex<Cache>,
    /// Lets one channel at a time read recent entries, so that the others find them in the cache.
    recent_turn: tokio::sync::Mutex<()>,
    /// The same for channels with a backlog, which must not delay those that are up to date.
    backlog_turn: tokio::sync::Mutex<()>,
}

impl EventLog {
    /// Returns a page that starts at `from`. It is empty if the entries cannot be read, for example
    /// because this node is still fetching them from its peers.
    pub async fn page(&self, node: &Node, from: u64) -> Page {
        let _turn = match node.progress().head_sequence.saturating_sub(from) > BACKLOG_MIN {
            true => self.backlog_turn.lock().await,
            false => self.recent_turn.lock().await,
        };
        if let Some(page) = self.cache.lock().get(from) {
            return page;
        }
        let mut entries = read(node, from)
            .inspect_err(|error| tracing::debug!(%error, "cannot read audit entries for notifications"))
            .unwrap_or_default();
        let Some(last) = entries.pop() else {
            return Page::new();
        };
        entries.retain(|entry| config::event_of(entry).is_some() && !message::is_redundant(entry, node));
        let shrink = |entry| Arc::new(Entry { facts: None, ..entry });
        let page = Page::from_iter(entries.into_iter().chain([last]).map(shrink));
        self.cache.lock().insert(from, page.clone());
        page
    }
}

fn read(node: &Node, from: u64) -> Result<Vec<Entry>, StoreError> {
    let reader = node.reader();
    match reader.entries(from, PAGE_SIZE.into()) {
        Err(StoreError::Pruned(_)) => {
            tracing::warn!(from, "skipping the notifications for pruned audit entries");
            reader.entries(reader.retention()?.pruned_to.saturating_add(1), PAGE_SIZE.into())
        }
        result => result,
    }
}

#[derive(Debug, Default)]
struct Cache {
    /// The pages, by the sequence number at which their range starts.
    pages: BTreeMap<u64, Page>,
    /// The number of entries in all pages.
    len: usize,
}

impl Cache {
    fn get(&self, from: u64) -> Option<Page> {
        let (_, page) = self.pages.range(..=from).next_back()?;
        let rest = Page::from_iter(page.iter().filter(|entry| entry.sequence >= from).cloned());
        (!rest.is_empty()).then_some(rest)
    }

    fn insert(&mut self, from: u64, page: Page) {
        // Reads at the end of the log are short, so join them.
        let previous = self
            .pages
            .range(from.saturating_sub(PAGE_SIZE.into())..from)
            .next_back();
        let start = previous
            .filter(|(_, page)| page.last().is_some_and(|last| last.sequence + 1 == from))
            .map_or(from, |(start, _)| *start);
        let joined = self.pages.entry(start).or_default();
        self.len -= joined.len();
        joined.retain(|entry| entry.sequence < from && config::event_of(entry).is_some());
        joined.extend(page);
        self.len += joined.len();
        while self.len > CACHED_MAX
            && let Some((_, dropped)) = self.pages.pop_first()
        {
            self.len -= dropped.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use haltgate_audit::Kind;
    use haltgate_decision::Timestamp;

    use super::{Arc, CACHED_MAX, Cache, Entry};

    fn entry(sequence: u64, kind: Kind) -> Arc<Entry> {
        Arc::new(Entry {
            sequence,
            ..Entry::blank(kind, Timestamp::ZERO)
        })
    }

    #[test]
    fn cache_joins_adjacent_pages_and_never_covers_unread_entries() {
        let mut cache = Cache::default();
        cache.insert(5, vec![entry(6, Kind::HaltEngaged), entry(9, Kind::Settlement)]);
        cache.insert(10, vec![entry(12, Kind::HaltReleased)]);
        cache.insert(14, vec![entry(20, Kind::Settlement)]);
        for (from, expected) in [
            (4, &[][..]),
            (5, &[6, 12]),
            (7, &[12]),
            (13, &[]),
            (14, &[20]),
            (21, &[]),
        ] {
            let page = cache.get(from).unwrap_or_default();
            assert_eq!(
                Vec::from_iter(page.iter().map(|entry| entry.sequence)),
                expected,
                "{from}"
            );
        }
        for from in (1..=20_000).map(|page| page * 2_000) {
            cache.insert(from, vec![entry(from, Kind::HaltEngaged)]);
        }
        assert_eq!((cache.len, cache.get(5)), (CACHED_MAX, None));
    }
}
